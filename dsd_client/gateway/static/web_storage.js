// JSON in localStorage and sessionStorage. Every access throws if the user has blocked site data, and the page then works without.

class WebStorage {
  #name;

  constructor(name) {
    this.#name = name;
  }

  /** Return what follows `prefix` in the keys that have it. */
  namesAfter(prefix) {
    const keys = this.#attempt(Object.keys) ?? [];
    return keys.filter((key) => key.startsWith(prefix)).map((key) => key.slice(prefix.length));
  }

  /** Return a value, or null if it is missing or damaged. */
  read(key) {
    return this.#attempt((storage) => JSON.parse(storage.getItem(key)));
  }

  /** Return whether the value was stored. */
  write(key, value) {
    return this.#attempt((storage) => storage.setItem(key, JSON.stringify(value))) !== null;
  }

  remove(key) {
    this.#attempt((storage) => storage.removeItem(key));
  }

  #attempt(act) {
    try {
      return act(globalThis[this.#name]);
    } catch {
      return null;
    }
  }
}

export const local = new WebStorage("localStorage");
export const session = new WebStorage("sessionStorage");

/** Values by id that survive a reload of the tab, or at least stay in memory. A missing one is null. */
export class TabRecords {
  #prefix;
  #values = new Map();

  constructor(prefix) {
    this.#prefix = prefix;
  }

  get(id) {
    if (!this.#values.has(id)) this.#values.set(id, session.read(this.#prefix + id));
    return this.#values.get(id);
  }

  set(id, value) {
    this.#values.set(id, value);
    if (value === null) session.remove(this.#prefix + id);
    else session.write(this.#prefix + id, value);
  }
}
