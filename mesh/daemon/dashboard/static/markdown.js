// Markdown as elements. marked only splits the text into tokens; no HTML is ever made or parsed, so markup stays text.
import { h, html, useMemo } from "/page/vendor/htm-preact.js";
import { lexer } from "/page/vendor/marked.js";
import { Copy } from "/page/words.js";

/** The named character references that models write. marked resolves the numeric ones, and others stay as they are. */
const ENTITIES = new Map(Object.entries({ amp: "&", lt: "<", gt: ">", quot: '"', apos: "'", nbsp: "\u00a0" }));
const decoded = (text) => text.replace(/&([a-z]+);/g, (whole, name) => ENTITIES.get(name) ?? whole);
/** Deeper nesting is shown as it was written: each level takes some of the width. */
const MAX_DEPTH = 12;

export function Markdown({ text }) {
  return useMemo(() => {
    try {
      return html`<div class="markdown">${elements(lexer(text, { gfm: true, breaks: true }), 0)}</div>`;
    } catch {
      return html`<div class="markdown verbatim">${text}</div>`; // thousands of nested quotes overflow the lexer's stack
    }
  }, [text]);
}

const elements = (tokens, depth) => tokens.map((token) => (depth > MAX_DEPTH ? token.raw : element(token, depth + 1)));

function element(token, depth) {
  const inner = (of = token) => elements(of.tokens, depth);
  // An outer block takes the direction of its first letter. A `dir` within it would hide those letters from it.
  const block = (tag, props, ...children) => h(tag, { ...props, dir: depth === 1 ? "auto" : undefined }, ...children);
  const cells = (tag, row) => html`<tr>${row.map((cell) => h(tag, { class: cell.align }, inner(cell)))}</tr>`;
  switch (token.type) {
    case "space": return null;
    // Models list their sources in this form, also where nothing refers to them.
    case "def": return block("p", { class: "verbatim" }, link(decoded(token.href), token.raw, token.raw));
    case "paragraph": return block("p", null, inner());
    // The page's own headings are of levels 1 and 2.
    case "heading": return block(`h${Math.min(6, token.depth + 2)}`, null, inner());
    case "strong": case "em": case "del": return h(token.type, null, inner());
    case "blockquote": return block(token.type, null, inner());
    case "br": case "hr": return h(token.type);
    case "list": return block(token.ordered ? "ol" : "ul", token.ordered ? { start: token.start } : null, token.items.map((item) => h("li", null, inner(item))));
    case "checkbox": return html`<input type="checkbox" disabled checked=${token.checked} aria-label=${token.checked ? "done" : "not done"} />`;
    case "table": return block("div", { class: "grid" }, html`<table><thead>${cells("th", token.header)}</thead><tbody>${token.rows.map((row) => cells("td", row))}</tbody></table>`);
    case "code": return html`<figure class="code" dir="ltr">
      <figcaption><span>${token.lang?.split(/\s/)[0] || "code"}</span><${Copy} text=${token.text} label="code" /></figcaption>
      <pre><code>${token.text}</code></pre>
    </figure>`;
    case "codespan": return h("code", { dir: "ltr" }, token.text);
    case "link": return token.autolink ? link(token.href, token.text, token.raw) : link(decoded(token.href), inner(), token.raw);
    // Fetching an image would send whatever the model put into its address to a stranger.
    case "image": return link(decoded(token.href), `image: ${token.text || token.href}`, token.raw);
    case "text": return token.tokens ? inner() : token.escaped ? token.raw : decoded(token.text);
    case "escape": return token.text;
    case "html": return token.block ? block("p", { class: "verbatim" }, token.raw.trimEnd()) : token.raw;
    default: return token.raw;
  }
}

/** A link to an absolute http(s) address. Any other is shown as it was written. */
function link(address, children, raw) {
  return /^https?:\/\//i.test(address) ? h("a", { href: address, title: address, target: "_blank", rel: "noopener noreferrer" }, children) : raw;
}
