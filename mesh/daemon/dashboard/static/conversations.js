// Conversations in the browser's local storage, each under a key of its own, so that two tabs overwrite nothing.
import { useEffect, useState } from "/page/vendor/htm-preact.js";

const PREFIX = "isthmus-conversation-";
/** A stored conversation is {format, id, changed, model, system, temperature, exchanges: [{question, images, answer}]}. */
const FORMAT = 1;
/** In session storage: the id of the conversation that this tab shows. */
const CURRENT = "isthmus-current-conversation";

/** A conversation that has the settings of `former`. It is stored once something in it changes. */
function blank({ model = "", system = "", temperature = 0.2 } = {}) {
  const id = crypto.getRandomValues(new Uint32Array(2)).join("-");
  return { format: FORMAT, id, changed: 0, model, system, temperature, exchanges: [] };
}

const isExchange = (each) => typeof each.question === "string" && typeof each.answer.content === "string";

/** The stored conversations by id, and how many are `unreadable`: damaged, or of a later format. Those are left alone. */
function load() {
  const found = { conversations: {}, unreadable: 0 };
  for (const name of Object.keys(localStorage).filter((each) => each.startsWith(PREFIX))) {
    try {
      const stored = JSON.parse(localStorage.getItem(name));
      if (stored.format !== FORMAT || PREFIX + stored.id !== name || typeof stored.system !== "string" || !stored.exchanges.every(isExchange)) throw new TypeError(name);
      found.conversations[stored.id] = stored;
    } catch {
      found.unreadable++;
    }
  }
  return found;
}

/** The conversations that have an exchange, newest first, the `current` one, and the functions that change them. */
export function useConversations() {
  const [stored, setStored] = useState(load);
  const newest = Object.values(stored.conversations).sort((a, b) => b.changed - a.changed);
  const [fresh, setFresh] = useState(() => blank(newest[0]));
  const [id, setId] = useState(() => sessionStorage.getItem(CURRENT) ?? newest[0]?.id);
  const [unsaved, setUnsaved] = useState(false);
  const put = (key, conversation) => setStored(({ conversations: { [key]: _, ...others }, unreadable }) => (
    { conversations: conversation ? { ...others, [key]: conversation } : others, unreadable }));
  useEffect(() => {
    const inOtherTab = ({ key }) => {
      if (key?.startsWith(PREFIX)) put(key.slice(PREFIX.length), load().conversations[key.slice(PREFIX.length)]);
    };
    addEventListener("storage", inOtherTab);
    return () => removeEventListener("storage", inOtherTab);
  }, []);
  const current = stored.conversations[id] ?? fresh;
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
    all: newest.filter((each) => each.exchanges.length > 0),
    current,
    unreadable: stored.unreadable,
    unsaved,
    open,
    begin,
    /** Shows a conversation's new state, and writes it to the storage if it is to be `durable`. */
    save(conversation, durable = true) {
      const changed = { ...conversation, changed: Date.now() };
      put(changed.id, changed);
      if (!durable) return;
      try {
        localStorage.setItem(PREFIX + changed.id, JSON.stringify(changed));
        setUnsaved(false);
      } catch {
        setUnsaved(true);
      }
    },
    remove(removed) {
      localStorage.removeItem(PREFIX + removed);
      put(removed, null);
      if (removed === current.id) begin();
      else if (removed === fresh.id) setFresh(blank(current));
    },
  };
}
