// The images and documents of the message that is being written: attached, pasted or dropped.

import { base64, documentCard, extractDocument, warningsOf } from "./documents.js";
import { button, byId, create, picture, sentence } from "./dom.js";

const MAX_IMAGES = 16; // the gateway's limit for a prompt
const FORMATS = ["image/png", "image/jpeg", "image/webp", "image/gif"];
// Every answer reads the conversation's images again, so a larger one is scaled down. Models see fewer pixels than this.
const MAX_BYTES = 2 ** 20;
const MAX_PIXELS = 2 ** 22;
const JPEG_QUALITY = 0.9;

let shown = null; // the attachments of the open chat's draft
let takesImages = false;

export function setTakesImages(takes) {
  takesImages = takes;
  byId("attach").ariaLabel = byId("attach").title = takes ? "Attach images, PDFs or text files" : "Attach PDFs or text files";
}

/** The attachments of one draft. */
export class Attachments {
  // Each is {image} with a Blob, or {document} as `extractDocument` returns it. One that is being read also has a `controller`.
  #attached = [];
  #reading = Promise.resolve(); // files are read one at a time, in order
  #failures = 0; // the files that were refused, or removed while they were read

  get isEmpty() {
    return this.#attached.length === 0;
  }

  /** Make these the attachments that the page shows and adds to. */
  show() {
    shown = this;
    this.#set(this.#attached);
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

  /** Return the `attachments` as the gateway takes them, and a function to `remove` those from the draft. */
  async encode() {
    const taken = this.#attached;
    const attachments = await Promise.all(taken.map(encoded));
    return { attachments, remove: () => this.#set(this.#attached.filter((each) => !taken.includes(each))) };
  }

  add(files) {
    const complaints = new Set();
    const complain = (sentences = []) => {
      for (const each of sentences) byId("notice").textContent = [...complaints.add(each)].join("\n");
    };
    byId("notice").textContent = "";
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
    if (shown !== this) return;
    const items = attachments.map((attachment) => {
      const { image, document, controller } = attachment;
      const removal = button("remove", "close", "", () => this.#remove(attachment));
      removal.ariaLabel = removal.title = image ? "Remove this image" : `Remove ${document.name}`;
      return create("li", "", image ? picture(image) : documentCard(document, controller && "Reading…"), removal);
    });
    byId("attachments").replaceChildren(...items);
  }

  #remove(attachment) {
    attachment.controller?.abort();
    this.#set(this.#attached.filter((other) => other !== attachment));
  }

  async #addImage(file) {
    if (!takesImages) throw new Error("This model reads only text.");
    if (this.#attached.filter((each) => each.image).length >= MAX_IMAGES) throw new Error(`A message can have at most ${MAX_IMAGES} images.`);
    const image = await fitted(file).catch(() => null);
    if (!image) throw new Error(`${file.name} is not an image that this browser can read. Use PNG, JPEG, WebP or GIF.`);
    this.#set([...this.#attached, { image }]);
  }

  /** Show a document's card at once, and return the function that reads it and returns its warnings. */
  #queueDocument(file) {
    const pending = { document: { name: file.name }, controller: new AbortController() };
    const { signal } = pending.controller;
    this.#set([...this.#attached, pending]);
    return async () => {
      try {
        const document = await extractDocument(file, signal);
        this.#set(this.#attached.map((each) => (each === pending ? { document } : each)));
        return warningsOf(document);
      } catch (error) {
        signal.throwIfAborted();
        this.#remove(pending);
        throw new Error(sentence(error.message));
      }
    };
  }
}

async function encoded({ image, document }) {
  if (image) return { kind: "image", media_type: image.type, content: await base64(image) };
  const { blob, ...described } = document;
  return { kind: "document", ...described, content: await base64(blob) };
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
