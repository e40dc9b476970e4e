// Conversations in the browser's local storage, each under a key of its own. Tabs share them, and storage has no locks.
// So a tab merges its state with the stored one before it writes, and writes again what another tab has overwritten.
import { useLayoutEffect, useState } from "/page/vendor/htm-preact.js";
import { overflow } from "/page/overflow.js";

const PREFIX = "isthmus-conversation-";
/**
 * A stored conversation is {format, id, changed, configured, model, system, temperature, exchanges}, and an exchange is
 * {id, changed, question, images, answer}. `configured` is when `system` or `temperature` last changed.
 */
const FORMAT = 1;
/** In session storage: the id of the conversation that this tab shows. */
const CURRENT = "isthmus-current-conversation";

export const newId = () => crypto.getRandomValues(new Uint32Array(2)).join("-");
/** The time of a change, which is after the `former` one also if the clock was set back. */
const after = (former = 0) => Math.max(Date.now(), former + 1);

/** A conversation that has the settings of `former`. It is stored once something in it changes. */
function blank({ model = "", system = "", temperature = 0.2 } = {}) {
  return { format: FORMAT, id: newId(), changed: 0, configured: 0, model, system, temperature, exchanges: [] };
}

const isExchange = (each) => typeof each.question === "string" && typeof each.answer.content === "string";

/** The stored conversation `id`, or null. Throws if it is damaged or of a later format. */
function read(id) {
  const text = localStorage.getItem(PREFIX + id);
  if (text === null) return null;
  const stored = JSON.parse(text);
  if (stored.format !== FORMAT || stored.id !== id || typeof stored.system !== "string" || !stored.exchanges.every(isExchange)) throw new TypeError(id);
  // Earlier releases stored no ids of exchanges. None is ever removed, so its place will do.
  return { configured: 0, ...stored, exchanges: stored.exchanges.map((each, place) => ({ id: `${place}`, changed: 0, ...each })) };
}

/** All exchanges of two states of a conversation, and the newer of what both have. `one` itself if `other` adds nothing. */
function merged(one, other) {
  if (!one || !other) return one ?? other;
  const exchanges = new Map(one.exchanges.map((each) => [each.id, each]));
  const newer = other.exchanges.filter((each) => each.changed > (exchanges.get(each.id)?.changed ?? -1));
  if (newer.length === 0 && other.configured <= one.configured) return one;
  for (const each of newer) exchanges.set(each.id, each);
  const { configured, system, temperature } = other.configured > one.configured ? other : one;
  return { ...(other.changed > one.changed ? other : one), configured, system, temperature, exchanges: [...exchanges.values()] };
}

/** This tab's conversations. They outlive the chat view, which is gone while the page asks for a key. */
class Store {
  conversations = new Map();
  /** The ids of those that are damaged or of a later format, which are left alone, and of those that found no room. */
  unreadable = new Set();
  unsaved = new Set();
  notify = () => {};

  constructor() {
    for (const key of Object.keys(localStorage)) this.#refresh(key);
    addEventListener("storage", ({ key }) => (this.#refresh(key), this.notify()));
    addEventListener("beforeunload", (event) => this.unsaved.size > 0 && event.preventDefault());
    overflow.all().then((found) => {
      for (const each of found.filter(({ format }) => format === FORMAT)) this.conversations.set(each.id, merged(this.conversations.get(each.id), each));
      this.notify();
    }, () => {}); // a browser without a database has nothing in it
  }

  /** Applies `change` to the newest state of a conversation. `shown` counts if it is new, or was deleted meanwhile. */
  update(shown, change) {
    const latest = merged(this.#stored(shown.id), this.conversations.get(shown.id) ?? shown);
    this.#write({ ...latest, ...change(latest), changed: after(latest.changed) });
    this.notify();
  }

  remove(id) {
    localStorage.removeItem(PREFIX + id);
    overflow.remove(id).catch(() => {});
    this.conversations.delete(id);
    this.unsaved.delete(id);
    for (const waiting of [...this.unsaved]) this.update(this.conversations.get(waiting), () => ({}));
    this.notify();
  }

  #stored(id) {
    this.unreadable.delete(id);
    try {
      return read(id);
    } catch {
      this.unreadable.add(id);
      return null;
    }
  }

  #refresh(key) {
    if (!key?.startsWith(PREFIX)) return;
    const id = key.slice(PREFIX.length);
    const stored = this.#stored(id);
    const both = stored && merged(stored, this.conversations.get(id));
    if (!stored) [this.conversations, this.unsaved].forEach((each) => each.delete(id));
    else if (both === stored) this.conversations.set(id, stored);
    else this.#write(both);
  }

  #write(conversation) {
    const { id } = conversation;
    this.conversations.set(id, conversation);
    try {
      if (this.unreadable.has(id)) throw new TypeError(id);
      localStorage.setItem(PREFIX + id, JSON.stringify(conversation));
      this.unsaved.delete(id);
    } catch {
      overflow.update(id, (kept) => merged(conversation, kept))
        .then(() => this.unsaved.delete(id), () => this.conversations.has(id) && this.unsaved.add(id))
        .then(() => this.notify());
    }
  }
}

const store = new Store();

/** The conversations in which the user has written something, newest first, the `current` one, and the functions that change them. */
export function useConversations() {
  const [, redraw] = useState({});
  store.notify = () => redraw({});
  const newest = [...store.conversations.values()].sort((a, b) => b.changed - a.changed);
  const [fresh, setFresh] = useState(() => blank(newest[0]));
  const [id, setId] = useState(() => sessionStorage.getItem(CURRENT) ?? newest[0]?.id);
  const current = store.conversations.get(id) ?? fresh;
  const open = (wanted) => {
    sessionStorage.setItem(CURRENT, wanted);
    setId(wanted);
  };
  const begin = () => {
    if (current.exchanges.length === 0) return;
    const next = blank(current);
    setFresh(next);
    open(next.id);
  };
  return {
    all: newest.filter((each) => each.exchanges.length > 0 || (each !== current && each.system.trim())),
    current,
    unreadable: store.unreadable.size,
    unsaved: store.unsaved.size > 0,
    open,
    begin,
    /** Changes the `system` prompt or the `temperature` of the current conversation. */
    configure(settings) {
      store.update(current, (latest) => ({ ...settings, configured: after(latest.configured) }));
      open(current.id);
    },
    /** Adds an exchange to the current conversation, or changes its answer. `answerOf` is given the stored one, if any. */
    saveExchange(exchange, model, answerOf) {
      store.update(current, ({ exchanges }) => {
        const former = exchanges.find((each) => each.id === exchange.id);
        const answer = answerOf(former?.answer);
        const saved = answer === former?.answer ? former : { ...exchange, answer, changed: after(former?.changed) };
        return { model, exchanges: former ? exchanges.map((each) => (each === former ? saved : each)) : [...exchanges, saved] };
      });
    },
    remove(removed) {
      store.remove(removed);
      if (removed === current.id) begin();
      else if (removed === fresh.id) setFresh(blank(current));
    },
  };
}

/** Like `useState`, for a value that survives a reload of this tab. One that finds no room lasts until then. */
export function useDraft(name, empty) {
  const key = `isthmus-draft-${name}`;
  const [value, setValue] = useState(() => JSON.parse(sessionStorage.getItem(key)) ?? empty);
  useLayoutEffect(() => {
    try {
      sessionStorage.setItem(key, JSON.stringify(value));
    } catch {
      sessionStorage.removeItem(key);
    }
  }, [value]);
  return [value, setValue];
}
