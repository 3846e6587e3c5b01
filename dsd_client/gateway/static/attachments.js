// The images and documents of the message that is being written: attached, pasted or dropped.

import { newId } from "./chats.js";
import { base64, documentCard, extractDocument, warningsOf } from "./documents.js";
import { button, byId, create, picture, sentence } from "./dom.js";
import { session } from "./web_storage.js";

const MAX_IMAGES = 16; // the gateway's limit for a prompt
const FORMATS = ["image/png", "image/jpeg", "image/webp", "image/gif"];
// Every answer reads the conversation's images again, so a larger one is scaled down. Models see fewer pixels than this.
const MAX_BYTES = 2 ** 20;
const MAX_PIXELS = 2 ** 22;
const JPEG_QUALITY = 0.9;
const FILES = "dsd.files.";
const MAX_KEPT_CHARACTERS = 4 * 2 ** 20; // of the 5 Mi that browsers grant a tab's storage, which also has the typed text
const LOST = "Lost in the reload";

let shown = null; // the attachments of the open chat's draft
let takesImages = false;

export function setTakesImages(takes) {
  takesImages = takes;
  byId("attach").ariaLabel = byId("attach").title = takes ? "Attach images, PDFs or text files" : "Attach PDFs or text files";
}

/** The attachments of one draft. They survive a reload, and one that was too large for that is then shown as lost. */
export class Attachments {
  // An attachment has a `key`, and the `file` for the gateway, which lacks its `content` while it is being read or if it is lost.
  // An attachment that is being read has a `controller`, and an image its `blob`.
  #attached;
  #draftId;
  #reading = Promise.resolve(); // files are read one at a time, in order
  #failures = 0; // the files that were refused, or removed while they were read

  constructor(draftId) {
    this.#draftId = draftId;
    const kept = session.read(FILES + draftId);
    this.#attached = Array.isArray(kept) ? kept.map(restored) : [];
  }

  /** Give these attachments to another draft, after that draft's own, `earlier`. */
  moveTo(draftId, earlier) {
    session.remove(FILES + this.#draftId);
    this.#draftId = draftId;
    this.#set([...earlier.#attached, ...this.#attached]);
  }

  forget() {
    session.remove(FILES + this.#draftId);
  }

  /** Make these the attachments that the page shows and adds to. */
  show() {
    shown = this;
    this.#draw();
  }

  /** Resolve once all files have been read, with false if one has failed meanwhile: the message would go without it. */
  async whenRead() {
    const failuresBefore = this.#failures;
    for (let awaited = null; awaited !== this.#reading; ) {
      awaited = this.#reading; // more files may be added meanwhile
      await awaited;
    }
    return this.#failures === failuresBefore;
  }

  /** Return the attachments' `keys`, and their `files` as the gateway takes them. Throws if one is lost. */
  encode() {
    const lost = this.#attached.find(({ file }) => file.content === undefined);
    if (lost) throw new Error(`${lost.file.name} was lost when the page was reloaded; attach it again, or remove it`);
    const files = this.#attached.map(({ file, blob }) => (blob ? { ...file, name: undefined } : file)); // a chat shows no image's name
    return { keys: this.#attached.map(({ key }) => key), files };
  }

  removeSent(keys) {
    this.#set(this.#attached.filter(({ key }) => !keys.includes(key)));
  }

  add(files) {
    const complaints = new Set();
    const complain = (sentences = []) => {
      for (const each of sentences) byId("notice").textContent = [...complaints.add(each)].join("\n");
    };
    byId("notice").textContent = "";
    const names = new Set(files.map((file) => file.name));
    this.#set(this.#attached.filter((each) => !(isLost(each) && names.has(each.file.name))));
    for (const file of files) {
      const isImage = file.type.startsWith("image/") && file.type !== "image/svg+xml";
      const read = isImage ? () => this.#addImage(file) : this.#queueDocument(file);
      this.#reading = this.#reading.then(read).then(complain, (error) => {
        this.#failures++;
        if (error.name !== "AbortError") complain([error.message]);
      });
    }
  }

  #set(attachments) {
    this.#attached = attachments;
    this.#keep();
    this.#draw();
  }

  /** Store as many files as fit, and the names of the others. */
  #keep() {
    if (!this.#attached.length) return this.forget();
    const storable = (characters) => {
      let free = characters;
      return this.#attached.map(({ key, file }) => {
        const fits = file.content?.length <= free;
        if (fits) free -= file.content.length;
        return { key, file: fits ? file : { ...file, content: undefined } };
      });
    };
    if (!session.write(FILES + this.#draftId, storable(MAX_KEPT_CHARACTERS))) session.write(FILES + this.#draftId, storable(0));
  }

  #draw() {
    if (shown !== this) return;
    const items = this.#attached.map((attachment) => {
      const { file, blob, controller } = attachment;
      const removal = button("remove", "close", "", () => this.#remove(attachment));
      removal.ariaLabel = removal.title = blob ? "Remove this image" : `Remove ${file.name}`;
      const status = controller ? "Reading…" : isLost(attachment) ? LOST : undefined;
      return create("li", "", blob ? picture(blob) : documentCard(file, status), removal);
    });
    byId("attachments").replaceChildren(...items);
  }

  #remove(attachment) {
    attachment.controller?.abort();
    this.#set(this.#attached.filter((other) => other !== attachment));
  }

  async #addImage(file) {
    if (!takesImages) throw new Error("This model reads only text.");
    if (this.#attached.filter((each) => each.blob).length >= MAX_IMAGES) throw new Error(`A message can have at most ${MAX_IMAGES} images.`);
    const image = await fitted(file).catch(() => null);
    if (!image) throw new Error(`${file.name} is not an image that this browser can read. Use PNG, JPEG, WebP or GIF.`);
    const encoded = { kind: "image", name: file.name, media_type: image.type, content: await base64(image) };
    this.#set([...this.#attached, { key: newId(), file: encoded, blob: image }]);
  }

  /** Show a document's card at once, and return the function that reads it and returns its warnings. */
  #queueDocument(file) {
    const pending = { key: newId(), file: { name: file.name }, controller: new AbortController() };
    const { signal } = pending.controller;
    this.#set([...this.#attached, pending]);
    return async () => {
      try {
        const { blob, ...described } = await extractDocument(file, signal);
        const read = { key: pending.key, file: { kind: "document", ...described, content: await base64(blob) } };
        this.#set(this.#attached.map((each) => (each === pending ? read : each)));
        return warningsOf(described);
      } catch (error) {
        signal.throwIfAborted();
        this.#remove(pending);
        throw new Error(sentence(error.message));
      }
    };
  }
}

const isLost = ({ file, controller }) => file.content === undefined && !controller;

function restored({ key, file }) {
  if (file.kind !== "image" || !file.content) return { key, file };
  const bytes = Uint8Array.from(atob(file.content), (character) => character.charCodeAt(0));
  return { key, file, blob: new Blob([bytes], { type: file.media_type }) };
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
  shown.add([...target.files]);
  target.value = ""; // the same file can be chosen again
  byId("message").focus();
});

byId("message").addEventListener("paste", (event) => {
  const { files, types } = event.clipboardData;
  // Word and Excel add a picture to the text that they copy.
  if (!files.length || (types.includes("text/plain") && types.includes("text/html"))) return;
  event.preventDefault();
  shown.add([...files]);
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
  shown.add([...event.dataTransfer.files]);
});
