// Transactions on IndexedDB, as promises.

export class Database {
  #name;
  #stores;
  #connection = null;

  /** The database is opened at its first use, and created with the object stores named in `stores`. */
  constructor(name, stores) {
    this.#name = name;
    this.#stores = stores;
  }

  /**
   * Call `act` with the stores, and resolve with what it returns once its requests are committed. Rejects if the storage is
   * full or blocked, and then nothing has changed.
   */
  async transact(mode, act, durability = "default") {
    const transaction = await this.#begin(mode, durability).catch(() => {
      this.#connection = null; // a browser may close it, as a phone does in the background
      return this.#begin(mode, durability);
    });
    return new Promise((resolve, reject) => {
      const outcome = act(...this.#stores.map((store) => transaction.objectStore(store)));
      transaction.oncomplete = () => resolve(outcome);
      transaction.onabort = () => reject(transaction.error);
    });
  }

  async #begin(mode, durability) {
    this.#connection ??= this.#open();
    return (await this.#connection).transaction(this.#stores, mode, { durability });
  }

  #open() {
    return new Promise((resolve, reject) => {
      const request = indexedDB.open(this.#name);
      request.onupgradeneeded = () => {
        for (const store of this.#stores) request.result.createObjectStore(store);
      };
      request.onsuccess = () => {
        request.result.onversionchange = () => request.result.close(); // or this tab would block a later release in another
        resolve(request.result);
      };
      request.onerror = () => reject(request.error);
    });
  }
}
