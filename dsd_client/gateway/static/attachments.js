// The images and documents of the message that is being written: attached, pasted or dropped.

import { documentCard, extractDocument, warningsOf } from "./documents.js";
import { button, byId, create, picture } from "./dom.js";

export const MAX_IMAGES = 16; // the gateway's limit for a prompt
const FORMATS = ["image/png", "image/jpeg", "image/webp", "image/gif"];
// Every request repeats the conversation's images, so a larger one is scaled down. Models see fewer pixels than this.
const MAX_BYTES = 2 ** 20;
const MAX_PIXELS = 2 ** 22;
const JPEG_QUALITY = 0.9;

// Each is {image} with a Blob, or {document} as `extractDocument` returns it. One that is being read also has a `controller`.
let attached = [];
let takesImages = false;
let reading = Promise.resolve(); // files are read one at a time, in order
let failures = 0; // the files that were refused, or removed while they were read

export function setTakesImages(takes) {
  takesImages = takes;
  byId("attach").ariaLabel = byId("attach").title = takes ? "Attach images, PDFs or text files" : "Attach PDFs or text files";
}

/** Resolve once all files have been read, with false if one has failed meanwhile: the message would go without it. */
export async function whenAttached() {
  const failuresBefore = failures;
  for (let awaited = null; awaited !== reading; ) {
    awaited = reading; // more files may be added meanwhile
    await awaited;
  }
  return failures === failuresBefore;
}

/** Return the attached `images` and `documents`, and remove them from the message field. */
export function takeAttachments() {
  const taken = attached;
  show([]);
  return { images: taken.flatMap((each) => each.image ?? []), documents: taken.flatMap((each) => each.document ?? []) };
}

function show(attachments) {
  attached = attachments;
  const items = attachments.map((attachment) => {
    const { image, document, controller } = attachment;
    const removal = button("remove", "close", "", () => remove(attachment));
    removal.ariaLabel = removal.title = image ? "Remove this image" : `Remove ${document.name}`;
    return create("li", "", image ? picture(image) : documentCard(document, controller && "Reading…"), removal);
  });
  byId("attachments").replaceChildren(...items);
}

function remove(attachment) {
  attachment.controller?.abort();
  show(attached.filter((other) => other !== attachment));
}

function attach(files) {
  const complaints = new Set();
  const complain = (sentences = []) => {
    for (const sentence of sentences) byId("notice").textContent = [...complaints.add(sentence)].join("\n");
  };
  byId("notice").textContent = "";
  for (const file of files) {
    const isImage = file.type.startsWith("image/") && file.type !== "image/svg+xml";
    const read = isImage ? () => attachImage(file) : queueDocument(file);
    reading = reading.then(read).then(complain, (error) => {
      failures++;
      if (error.name !== "AbortError") complain([error.message]);
    });
  }
}

async function attachImage(file) {
  if (!takesImages) throw new Error("This model reads only text.");
  if (attached.filter((each) => each.image).length >= MAX_IMAGES) throw new Error(`A message can have at most ${MAX_IMAGES} images.`);
  const image = await fitted(file).catch(() => null);
  if (!image) throw new Error(`${file.name} is not an image that this browser can read. Use PNG, JPEG, WebP or GIF.`);
  show([...attached, { image }]);
}

/** Show a document's card at once, and return the function that reads it and returns its warnings. */
function queueDocument(file) {
  const pending = { document: { name: file.name }, controller: new AbortController() };
  const { signal } = pending.controller;
  show([...attached, pending]);
  return async () => {
    try {
      const document = await extractDocument(file, signal);
      show(attached.map((each) => (each === pending ? { document } : each)));
      return warningsOf(document);
    } catch (error) {
      signal.throwIfAborted();
      remove(pending);
      throw new Error(`${error.message[0].toUpperCase()}${error.message.slice(1)}.`);
    }
  };
}

/** Return a copy of a small file, or else an upright JPEG of at most MAX_PIXELS. Rejects if it is no image. */
async function fitted(file) {
  const bitmap = await createImageBitmap(file);
  try {
    const scale = Math.min(1, Math.sqrt(MAX_PIXELS / (bitmap.width * bitmap.height)));
    // A File would become unreadable if it changed on the disk.
    if (scale === 1 && file.size <= MAX_BYTES && FORMATS.includes(file.type)) return new Blob([await file.arrayBuffer()], { type: file.type });
    const [width, height] = [bitmap.width, bitmap.height].map((side) => Math.max(1, Math.floor(side * scale)));
    const context = new OffscreenCanvas(width, height).getContext("2d");
    Object.assign(context, { fillStyle: "white", imageSmoothingQuality: "high" });
    context.fillRect(0, 0, width, height);
    context.drawImage(bitmap, 0, 0, width, height);
    return await context.canvas.convertToBlob({ type: "image/jpeg", quality: JPEG_QUALITY });
  } finally {
    bitmap.close();
  }
}

byId("attach").addEventListener("click", () => byId("files").click());
byId("files").addEventListener("change", ({ target }) => {
  attach([...target.files]);
  target.value = ""; // the same file can be chosen again
  byId("message").focus();
});

byId("message").addEventListener("paste", (event) => {
  const { files, types } = event.clipboardData;
  // Word and Excel add a picture to the text that they copy.
  if (!files.length || (types.includes("text/plain") && types.includes("text/html"))) return;
  event.preventDefault();
  attach([...files]);
});

const hasFiles = (event) => event.dataTransfer?.types.includes("Files");
document.addEventListener("dragover", (event) => {
  if (!hasFiles(event)) return;
  event.preventDefault();
  byId("composer").classList.add("target");
});
document.addEventListener("dragleave", () => byId("composer").classList.remove("target"));
document.addEventListener("drop", (event) => {
  if (!hasFiles(event)) return;
  event.preventDefault(); // the browser would leave the page to show the file
  byId("composer").classList.remove("target");
  attach([...event.dataTransfer.files]);
});
