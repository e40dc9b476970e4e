// The conversations for which local storage, with its few megabytes, has no room. They go into IndexedDB.

const [DATABASE, TABLE] = ["isthmus", "conversations"];
let opened;

function open() {
  return (opened ??= new Promise((resolve, reject) => {
    const request = indexedDB.open(DATABASE, 1);
    request.onupgradeneeded = () => request.result.createObjectStore(TABLE, { keyPath: "id" });
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  }));
}

/** Runs `work` on the table in one transaction, and resolves to the result of the request that it returns. */
async function transact(mode, work) {
  const transaction = (await open()).transaction(TABLE, mode);
  const request = work(transaction.objectStore(TABLE));
  return new Promise((resolve, reject) => {
    transaction.oncomplete = () => resolve(request.result);
    transaction.onabort = () => reject(transaction.error);
  });
}

export const overflow = {
  all: () => transact("readonly", (table) => table.getAll()),
  remove: (id) => transact("readwrite", (table) => table.delete(id)),
  /** Stores what `change` makes of the conversation that is kept under `id`, if any. */
  update: (id, change) => transact("readwrite", (table) => Object.assign(table.get(id), { onsuccess: ({ target }) => table.put(change(target.result)) })),
};
