// The one stream that keeps the page up to date, and the key that it may need.

const KEY = "isthmus-key";
/** The peer says something every second. After so long without a word the connection counts as lost. */
const SILENT_MS = 10_000;
const AGAIN_MS = 1_000;

/** The key of this tab alone: it is gone when the tab is closed. */
export const key = {
  get: () => sessionStorage.getItem(KEY) || "",
  set: (text) => sessionStorage.setItem(KEY, text),
};

/** A request to this peer. The error of a refusal has the peer's words, and the HTTP `status`. */
export async function request(path, options = {}) {
  const headers = { ...options.headers, ...(key.get() && { authorization: `Bearer ${key.get()}` }) };
  const response = await fetch(path, { ...options, headers });
  if (response.ok) return response;
  const document = await response.json().catch(() => ({}));
  throw Object.assign(new Error(document.error?.message || `the peer answers ${response.status}`), { status: response.status });
}

/** Posts a JSON document to this peer. */
export const post = (path, body, signal) => request(path, { method: "POST", body: JSON.stringify(body), signal, headers: { "content-type": "application/json" } });

/** The server-sent events of a response, as {name, data}. Comments give an event without data. */
export async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      const parts = (text + value).split("\n\n");
      text = parts.pop();
      for (const part of parts) {
        const field = (name) => part.match(new RegExp(`^${name}: (.*)$`, "m"))?.[1];
        yield { name: field("event"), data: field("data") };
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** Calls `receive(topic, document)` for all that is new, and `connected("yes" | "no" | "key", why)`. Runs for ever. */
export async function follow(receive, connected) {
  for (;;) {
    const ending = new AbortController();
    let timer;
    const alive = () => {
      clearTimeout(timer);
      timer = setTimeout(() => ending.abort(), SILENT_MS);
    };
    try {
      alive();
      const response = await request("/page/live", { signal: ending.signal });
      connected("yes");
      for await (const { name, data } of events(response)) {
        alive();
        receive(name, data && JSON.parse(data));
      }
      connected("no");
    } catch (error) {
      connected(error.status === 401 || error.status === 403 ? "key" : "no", error.status ? error.message : "");
      if (error.status === 401 || error.status === 403) {
        clearTimeout(timer);
        return;
      }
    }
    clearTimeout(timer);
    await new Promise((again) => setTimeout(again, AGAIN_MS));
  }
}
