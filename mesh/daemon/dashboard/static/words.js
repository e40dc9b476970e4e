// Figures as people read them, and small parts that every view uses. Text is only ever text here, never markup.
import { html, useLayoutEffect, useRef, useState } from "/page/vendor/htm-preact.js";

export const none = "–";

export function bytes(count) {
  let unit = 0;
  while (count >= 1024 && unit < 4) [count, unit] = [count / 1024, unit + 1];
  return `${count >= 100 || unit === 0 ? count.toFixed(0) : count.toFixed(1)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}

/** Some bytes of more, in one unit: 240 of 440 MiB. */
export function part(some, all) {
  const [, unit] = bytes(all).split(" ");
  const size = some / 1024 ** ["B", "KiB", "MiB", "GiB", "TiB"].indexOf(unit);
  return `${size.toFixed(size < 10 ? 1 : 0)} of ${bytes(all)}`;
}

/** A decimal figure with its unit: 12.3 GB/s for 12.3e9. */
export function large(figure, unit) {
  let at = 0;
  while (figure >= 1000 && at < 4) [figure, at] = [figure / 1000, at + 1];
  return `${figure.toPrecision(3).replace(/\.0+$/, "")} ${["", "k", "M", "G", "T"][at]}${unit}`;
}

export const ms = (value) => (value == null ? none : value >= 99.95 ? value.toFixed(0) : value.toFixed(1));
export const seconds = (value) => (value >= 99.5 ? `${value.toFixed(0)} s` : `${value.toFixed(value < 10 ? 2 : 1)} s`);

/** Tokens a second. A slow rate keeps two digits, and is never rounded to 0.0. */
export const perSecond = (rate) => (rate > 0 && rate < 0.995 ? rate.toPrecision(2) : rate.toFixed(1));

/** Time that is left: 45 s, 12 min, 2.5 h. */
export const duration = (value) => (value < 120 ? `${Math.max(1, value).toFixed(0)} s` : value < 7200 ? `${(value / 60).toFixed(0)} min` : `${(value / 3600).toFixed(1)} h`);

/** A cost, in the currency that the sites' prices have. */
export const amount = (cost) => (cost == null ? none : cost.toFixed(cost >= 0.1 || !cost ? 2 : 4));

export const some = (count, word) => `${count} ${word}${count === 1 ? "" : "s"}`;

/** A text of at most so many characters. */
export function shortened(text, most) {
  const characters = [...text];
  return characters.length > most ? `${characters.slice(0, most - 1).join("")}…` : text;
}

const ruler = document.createElement("canvas").getContext("2d");

/** The width of a text in the page's font of this size, in pixels. */
export function textWidth(text, size) {
  ruler.font = `${size}px system-ui, sans-serif`;
  return ruler.measureText(text).width;
}

/** A name that is shortened to a width, for pictures, in which text cannot wrap. */
export function narrowed(name, width, size) {
  let most = Math.min(name.length, 64);
  while (most > 2 && textWidth(shortened(name, most), size) > width) most--;
  return shortened(name, most);
}

const COLOURS = 8;

/**
 * A function that gives each name the class of a colour, and never another. A new name gets one of the least used. The
 * search for it begins at a hash of the name, so that most names have the same colour on every page.
 */
export function palette() {
  const [given, uses] = [new Map(), Array(COLOURS).fill(0)];
  return (name) => {
    if (!given.has(name)) {
      let at = [...name].reduce((hash, letter) => (31 * hash + letter.codePointAt(0)) % 65521, 0) % COLOURS;
      while (uses[at] > Math.min(...uses)) at = (at + 1) % COLOURS;
      uses[at]++;
      given.set(name, `c${at}`);
    }
    return given.get(name);
  };
}

/** The class with a site's colour, the same in every view. */
export const colour = palette();

export function ago(value) {
  for (const [unit, per] of [["d", 86400], ["h", 3600], ["min", 60]]) if (value >= per) return `${Math.floor(value / per)} ${unit} ago`;
  return `${value.toFixed(value < 9.95 ? 1 : 0)} s ago`;
}

export const clock = (at) => new Date(at * 1000).toLocaleTimeString([], { hourCycle: "h23" });

/** A time to the minute, with its date unless it is today. */
export function dated(at) {
  const then = new Date(at * 1000);
  const day = then.toDateString() === new Date().toDateString() ? {} : { month: "short", day: "numeric" };
  return then.toLocaleString([], { ...day, hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
}

/** What people call a job. */
export const called = (job) => job.names[0] || job.model.split("/").pop();

/** A job's state as people are told it. Recordings up to 0.3 have no `condition`. */
export const condition = (job) => job.condition ?? job.state;

export const ended = (job) => ["finished", "failed", "cancelled"].includes(job.state);

/** A state with its colour, and a shape for those who do not see it. */
export function State({ of }) {
  const kind = { online: "good", ready: "good", serving: "good", failed: "bad", waiting: "bad", degraded: "warn", missing: "bad", unknown: "off", offline: "off", asleep: "off", cancelled: "off" }[of] || "busy";
  return html`<span class="state ${kind}">${of}</span>`;
}

/** A peer's message, in which commands stand between backticks. */
export const Ticked = ({ text }) => String(text).split("`").map((each, i) => (i % 2 ? html`<code>${each}</code>` : each));

/** Pages that are not secure, as behind a plain HTTP proxy, have no `navigator.clipboard`. */
async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const fill = (event) => (event.preventDefault(), event.clipboardData.setData("text/plain", text));
  document.addEventListener("copy", fill);
  const copied = document.execCommand("copy");
  document.removeEventListener("copy", fill);
  if (!copied) throw new Error("the browser refuses to copy");
}

/** A button that copies a text. `label` says what that is. */
export function Copy({ text, label }) {
  const [outcome, setOutcome] = useState("");
  const click = async () => {
    setOutcome(await copy(text).then(() => "Copied", () => "Not allowed"));
    setTimeout(() => setOutcome(""), 2000);
  };
  return html`<button type="button" class="small" onClick=${click} aria-label="Copy: ${label}">${outcome || "Copy"}</button>`;
}

/** A line to copy into a terminal. */
export const Line = ({ text, label }) => html`<div class="line"><pre>${text}</pre><${Copy} ...${{ text, label }} /></div>`;

/** A button for what cannot be undone: it calls `act` only after a second click, on `verb`. */
export function Confirm({ label, verb, act, children }) {
  const [open, setOpen] = useState(null);
  const button = useRef(null);
  // At once: a key that is pressed before a later move of the focus would hit the other button.
  useLayoutEffect(() => {
    if (open !== null) button.current.focus();
  }, [open]);
  return html`<span class="confirm" onKeyDown=${(event) => event.key === "Escape" && setOpen(false)}>
    ${open && html`<button type="button" class="danger" onClick=${() => (setOpen(false), act())}>${verb}</button>`}
    <button key="toggle" ref=${button} type="button" aria-label=${open ? null : label} onClick=${() => setOpen(!open)}>${open ? "Keep" : children}</button>
  </span>`;
}

/**
 * A table that becomes a list of cards on a narrow screen. A column whose title begins with ">" has figures or buttons,
 * and is aligned right. A row is {key, cells}, may be `chosen`, and may have something `below` it.
 */
export function Table({ columns, rows, caption, kind }) {
  const titles = columns.map((each) => each.replace(/^>/, ""));
  const align = (i) => (columns[i].startsWith(">") ? "right" : "");
  return html`<table class="list ${kind ?? ""}">
    ${caption && html`<caption>${caption}</caption>`}
    <thead><tr>${titles.map((title, i) => html`<th class=${align(i)}>${title}</th>`)}</tr></thead>
    <tbody>${rows.flatMap(({ key, cells, chosen, below }) => [
      html`<tr key=${key} class=${chosen ? "chosen" : ""}>${cells.map((cell, i) => html`<td class=${align(i)} data-title=${titles[i]}>${cell}</td>`)}</tr>`,
      ...(below ? [html`<tr key=${`${key} below`}><td colspan=${columns.length}>${below}</td></tr>`] : []),
    ])}</tbody>
  </table>`;
}
