// How a machine appears wherever it is drawn: its name, its hardware, its state and its progress.

import { create, withCode } from "./dom.js";
import { count, isLoopback, size, sizeOf } from "./format.js";

const ID_CHARACTERS = 6; // as in dsd_core/membership/names.py

/** Return whether this machine's node pauses: at its owner's wish, outside its hours, on battery or at its traffic limit. */
export const isPaused = (machine) => Boolean(machine?.is_paused || machine?.pause);

/** Return `peers` with this machine marked. While its node is paused or starting, a failed probe of it is no fault. */
export function markOwn(peers, machine) {
  if (!machine) return peers;
  const isDown = isPaused(machine) || ["starting", "restarting", "draining", "paused"].includes(machine.state);
  // The gateway's seed is this machine's node on loopback, which has no peer id while it does not answer.
  return peers.filter((peer) => peer.peer_id || !isLoopback(peer)).map((peer) => {
    if (!machine.peer_id || peer.peer_id !== machine.peer_id) return peer;
    return { ...peer, isOwn: true, ...(isDown && { state: machine.state, problem: null, bytes_to_load: null }) };
  });
}

/** Return a peer's name, or else its address. A name is the peer's text: <bdi> keeps its direction from spreading. */
export function label(peer) {
  // Relayed nodes in two homes may have the same private address.
  const id = peer.relays?.length && peer.peer_id ? ` #${peer.peer_id.slice(0, ID_CHARACTERS)}` : "";
  const element = peer.name ? create("bdi", "machine-name", peer.name) : create("span", "address", peer.address + id);
  return Object.assign(element, { title: peer.peer_id ?? "" });
}

/** Return a row with a peer's name, its `tag` if it has one, and its state. */
export function heading(peer) {
  const state = peer.state === "joining" && peer.bytes_to_load ? "loading" : peer.state;
  const tag = (peer.isOwn && "this machine") || peer.tag;
  return create("div", "title", create("span", "who", label(peer), tag && create("span", "tag", tag)), create("span", "state", state));
}

/** Return a peer's GPU and memory as a list of elements. A node may state neither. */
export function hardware(peer) {
  if (!peer.memory_bytes) return [];
  const memory = Object.assign(create("span", "", size(peer.memory_bytes)), { title: "Memory for layers and KV cache" });
  return [create("span", "gpu", create("bdi", "", peer.gpu ?? "CPU")), memory];
}

/** Return what a machine has given over all its runs, or "" if that is nothing yet. An idle one renews its time only hourly. */
export function totals({ served_seconds: seconds, served_requests: requests, computed_tokens: tokens, sent_bytes: bytes }) {
  const hours = Math.floor(seconds / 3600);
  const given = [hours && count(hours, "hour"), requests && count(requests, "request"), tokens && `${tokens.toLocaleString("en")}\u00a0tokens`, requests && bytes && `${size(bytes)} sent`];
  return given.some(Boolean) ? `served ${given.filter(Boolean).join(", ")}` : "";
}

/** Return a row of facts, which are elements or strings. Missing ones are left out. */
export function facts(...items) {
  return create("div", "facts", ...items.filter(Boolean).map((item) => (typeof item === "string" ? create("span", "", item) : item)));
}

/** Return a bar for a peer's download, or null if none is under way. */
export function progress({ loaded_bytes: loaded, bytes_to_load: total }) {
  if (!total) return null;
  const filled = create("i");
  filled.style.width = `${(100 * loaded) / total}%`;
  const bar = Object.assign(create("div", "span", filled), { role: "progressbar", ariaLabel: "Download", ariaValueNow: Math.floor((100 * loaded) / total) });
  return create("div", "download", bar, create("span", "", sizeOf(loaded, total)));
}

/** Return why a peer is of no use, or null. A loading peer refuses every call, which is no fault. */
export function problem(peer) {
  const isFault = peer.problem && (peer.state !== "joining" || peer.problem_code);
  return isFault ? create("div", "problem", ...withCode(peer.problem)) : null;
}
