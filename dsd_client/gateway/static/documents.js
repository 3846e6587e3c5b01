// Attached text files and PDFs. The gateway extracts a file's text once, and the conversation keeps only that.

import { create, icon } from "./dom.js";
import { post } from "./gateway.js";

const MAX_BYTES = 20 * 2 ** 20; // the gateway's limit, which saves uploading a larger file

/**
 * Return a file's `name`, its number of `pages` if it is a PDF, its text as `blob`, and `warnings` if a part was not read.
 * Rejects with a message for the user.
 */
export async function extractDocument(file, signal) {
  if (file.size > MAX_BYTES) throw new Error(`cannot read ${file.name}: it is larger than ${MAX_BYTES / 2 ** 20} MiB; attach a part of it`);
  const url = await dataUrl(file);
  if (!url) throw new Error(`cannot read ${file.name}: it is a folder, or the browser may not open it`);
  const { name, text, pages, warnings } = await post("v1/dsd/documents", { filename: file.name, file_data: url }, {}, signal);
  return { name, pages, warnings, blob: new Blob([text], { type: "text/plain" }) };
}

/** Return a Blob as a data URL, or null if it cannot be read. */
function dataUrl(blob) {
  return new Promise((resolve) => {
    const reader = Object.assign(new FileReader(), { onloadend: () => resolve(reader.result) });
    reader.readAsDataURL(blob);
  });
}

/** Return a Blob's bytes in base64, or null if it cannot be read. */
export async function base64(blob) {
  return (await dataUrl(blob))?.replace(/^data:([^,]*,)?/, "") ?? null;
}

/** Return the sentences that say what was not read of a document. */
export const warningsOf = ({ name, warnings }) => (Array.isArray(warnings) ? warnings.map((warning) => `${name}: ${warning}`) : []);

/** Create the card that stands for a document. A `status` takes the place of its kind. */
export function documentCard({ name, pages, warnings }, status) {
  const title = Object.assign(create("b", "", name), { title: name, dir: "auto" });
  const kind = pages ? `PDF, ${pages} ${pages === 1 ? "page" : "pages"}` : "Text";
  return create("div", "document", icon("file"), title, create("span", "hint", status ?? (warnings?.length ? `${kind}, partly unread` : kind)));
}
