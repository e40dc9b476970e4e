// Images that the user attaches to a message, as data URLs.
import { html, useEffect, useRef } from "/page/vendor/htm-preact.js";

/** Pixels of an image's longer side. A camera's photo would fill the browser's storage, and much of the context. */
const MAX_SIDE = 1280;

function draw(canvas, bitmap, scale) {
  [canvas.width, canvas.height] = [bitmap.width, bitmap.height].map((side) => Math.max(1, Math.round(side * scale)));
  const context = Object.assign(canvas.getContext("2d"), { fillStyle: "white", imageSmoothingQuality: "high" });
  context.fillRect(0, 0, canvas.width, canvas.height);
  context.drawImage(bitmap, 0, 0, canvas.width, canvas.height);
  return canvas;
}

/** A file as a JPEG's data URL, without the file's metadata. Throws if the browser cannot read it as an image. */
export async function imageOf(file) {
  const bitmap = await createImageBitmap(file).catch(() => Promise.reject(new Error(`${file.name} is no image that this browser can read.`)));
  return draw(document.createElement("canvas"), bitmap, Math.min(1, MAX_SIDE / Math.max(bitmap.width, bitmap.height))).toDataURL("image/jpeg", 0.9);
}

/** An attached image. It is drawn on a canvas, so that the page's policy can forbid every `img` but its own. */
export function Thumbnail({ url }) {
  const canvas = useRef(null);
  useEffect(() => {
    const file = new Blob([Uint8Array.from(atob(url.split(",")[1]), (byte) => byte.charCodeAt(0))]);
    createImageBitmap(file).then((bitmap) => canvas.current && draw(canvas.current, bitmap, 1));
  }, [url]);
  return html`<canvas class="thumbnail" ref=${canvas} role="img" aria-label="An attached image"></canvas>`;
}
