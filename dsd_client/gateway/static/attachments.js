// The images of the message that is being written: attached, pasted or dropped.

import { button, byId, create, picture } from "./dom.js";

export const MAX_IMAGES = 16; // the gateway's limit for a prompt
const FORMATS = ["image/png", "image/jpeg", "image/webp", "image/gif"];
// Every request repeats the conversation's images, so a larger one is scaled down. Models see fewer pixels than this.
const MAX_BYTES = 2 ** 20;
const MAX_PIXELS = 2 ** 22;
const JPEG_QUALITY = 0.9;

let attached = []; // Blobs
let takesImages = false;
let reading = Promise.resolve(); // files are read one at a time, in order

export function setTakesImages(takes) {
  takesImages = takes;
  byId("attach").hidden = !takes;
}

/** Resolve once all files have been read, so that a message that is sent right after a paste has its image. */
export const whenAttached = () => reading;

/** Return the attached images, and remove them from the message field. */
export function takeAttachments() {
  const taken = attached;
  show([]);
  return taken;
}

function show(blobs) {
  attached = blobs;
  const items = blobs.map((blob) => {
    const remove = button("remove", "close", "", () => show(attached.filter((other) => other !== blob)));
    remove.ariaLabel = remove.title = "Remove this image";
    return create("li", "", picture(blob), remove);
  });
  byId("attachments").replaceChildren(...items);
}

function attach(files) {
  const complain = (text) => (byId("notice").textContent = text);
  const hasImage = [...files].some((file) => file.type.startsWith("image/"));
  const refusal = hasImage ? "This model reads only text." : "Only images can be attached.";
  complain(takesImages ? "" : refusal);
  for (const file of takesImages ? files : []) {
    reading = reading.then(async () => {
      if (attached.length >= MAX_IMAGES) return complain(`A message can have at most ${MAX_IMAGES} images.`);
      const blob = await fitted(file).catch(() => null);
      if (blob) show([...attached, blob]);
      else complain(`${file.name} is not an image that this browser can read. Use PNG, JPEG, WebP or GIF.`);
    });
  }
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
  byId("composer").classList.toggle("target", takesImages);
});
document.addEventListener("dragleave", () => byId("composer").classList.remove("target"));
document.addEventListener("drop", (event) => {
  if (!hasFiles(event)) return;
  event.preventDefault(); // the browser would leave the page to show the file
  byId("composer").classList.remove("target");
  attach([...event.dataTransfer.files]);
});
