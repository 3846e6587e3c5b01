"""Reads and fills the storage in which the web page of earlier releases kept its conversations, in Chromium."""

import json

OPEN = """(name, ...stores) => new Promise((done) => {
    const request = indexedDB.open(name, 1);
    request.onupgradeneeded = () => stores.forEach((store) => request.result.createObjectStore(store));
    request.onsuccess = () => done(request.result);
})"""
READ_KEYS = f"""async (name, store) => {{
    if (!(await indexedDB.databases()).some((each) => each.name === name)) return [];
    const database = await ({OPEN})(name);
    const keys = database.transaction(store).objectStore(store).getAllKeys();
    database.close();
    return new Promise((done) => (keys.onsuccess = () => done(keys.result)));
}}"""
WRITE = f"""async (name, stores, convert) => {{
    const database = await ({OPEN})(name, ...Object.keys(stores));
    const transaction = database.transaction(Object.keys(stores), 'readwrite');
    for (const [store, records] of Object.entries(stores)) {{
        for (const [key, value] of records) transaction.objectStore(store).put(convert(value), key);
    }}
    await new Promise((done) => (transaction.oncomplete = done));
    database.close();
}}"""


async def stored_keys(page):
    """Return the keys of all that the browser has of conversations."""
    names = await page.evaluate(
        "[localStorage, sessionStorage].flatMap(Object.keys).filter(key => /^dsd.(conv|unsaved)/.test(key))"
    )
    stores = [("dsd.conversations", "headers"), ("dsd.conversations", "turns"), ("dsd", "images")]
    return sorted(names) + [key for store in stores for key in await page.evaluate(f"({READ_KEYS})(...{list(store)})")]


async def restore(page, frozen):
    """Put the content of a `browser.json` into the storage."""
    texts = {"images": list(frozen.get("indexedDB", {}).items())}
    await page.evaluate(f"({WRITE})('dsd', {json.dumps(texts)}, (text) => new Blob([text]))")
    if stores := frozen.get("dsd.conversations"):
        await page.evaluate(f"({WRITE})('dsd.conversations', {json.dumps(stores)}, (value) => value)")
    for name in "localStorage", "sessionStorage":
        await page.evaluate(f"void Object.assign({name}, {json.dumps(frozen.get(name, {}))})")


async def open_stored(page, frozen, chat):
    """Load the page anew at a conversation of a `browser.json`."""
    await restore(page, frozen)
    await page.evaluate(f"history.replaceState(null, '', '#{chat}')")
    await page.reload()
