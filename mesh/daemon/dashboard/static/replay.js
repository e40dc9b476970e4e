// The last minutes, or a recording, at any moment: every document that came, with its time.
import { html, useRef, useState } from "/page/vendor/htm-preact.js";
import { clock } from "/page/words.js";

/** How far back the page can go. */
const KEPT_S = 600;
const TOGETHER_S = 0.1;
/** As in mesh/daemon/dashboard/recordings.py. */
const FORMAT = 1;

/** `take(all, at, topic, document)` gives what is known with one more document, from `base` on. */
export class Recording {
  constructor(base, take, documents = []) {
    Object.assign(this, { base, take, documents });
  }

  add(at, topic, document) {
    this.documents.push([at, topic, document]);
    while (this.documents[0][0] < at - KEPT_S) this.base = this.take(this.base, ...this.documents.shift());
  }

  /** Everything that was known at a moment, in seconds since 1970. */
  known(moment) {
    return this.documents.filter(([at]) => at <= moment).reduce((all, each) => this.take(all, ...each), this.base);
  }

  /** The first and the last moment to show. The first documents arrive together, but one by one. */
  get span() {
    const last = this.documents.at(-1)?.[0] ?? 0;
    return [Math.min(last, (this.documents[0]?.[0] ?? 0) + TOGETHER_S), last];
  }

  /** As a file, a document a line. It begins with its format and what was known before. */
  get file() {
    const at = this.documents[0]?.[0] ?? 0;
    const lines = [[at, "format", FORMAT], [at, "all", this.base], ...this.documents];
    return new Blob(lines.map((each) => `${JSON.stringify(each)}\n`), { type: "application/jsonl" });
  }
}

/** The documents in a file. Throws RangeError for a later format, and another error for what is no recording. */
function parse(text) {
  const lines = text.trim().split("\n");
  const [, topic, format] = JSON.parse(lines[0]);
  if (topic === "format" && format > FORMAT) throw new RangeError(`This recording has format ${format}, and this peer reads up to ${FORMAT}: upgrade Isthmus.`);
  const found = lines.slice(topic === "format" ? 1 : 0).map((line) => JSON.parse(line));
  if (!found.length || !found.every(([at, name]) => typeof at === "number" && typeof name === "string")) throw new TypeError("no recording");
  return found;
}

/** A slider over `own`, or over the recording that the reader opens. `play(recording, moment)` shows one; `play()` what is now. */
export function Replay({ own, played, play, read }) {
  const [error, setError] = useState("");
  const chosen = useRef(null);
  const recording = played?.recording ?? own;
  const [first, last] = recording.span;
  const open = async (event) => {
    try {
      const opened = read(parse(await event.target.files[0].text()));
      setError("");
      play(opened, opened.span[0]);
    } catch (problem) {
      setError(problem instanceof RangeError ? problem.message : "This file is no recording of a page, a drill or a simulation.");
    }
    event.target.value = "";
  };
  const save = () => {
    const link = Object.assign(document.createElement("a"), { href: URL.createObjectURL(own.file), download: "isthmus.jsonl" });
    link.click();
    setTimeout(() => URL.revokeObjectURL(link.href), 1000);
  };
  return html`<section class="row replay" aria-label="Going back in time">
    <label for="moment">Replay</label>
    <input id="moment" type="range" min=${first} max=${last} step="any" value=${played?.moment ?? last} onInput=${(event) => play(recording, Number(event.target.value))} />
    <output for="moment">${played ? clock(played.moment) : "now"}</output>
    <button type="button" disabled=${!played} onClick=${() => (play(), document.getElementById("moment").focus())}>Now</button>
    <button type="button" onClick=${save}>Save</button>
    <button type="button" onClick=${() => chosen.current.click()}>Open</button>
    <input ref=${chosen} type="file" hidden aria-label="A recording" onChange=${open} />
    ${error && html`<span class="error" role="alert">${error}</span>`}
  </section>`;
}
