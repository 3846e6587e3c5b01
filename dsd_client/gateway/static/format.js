// Numbers and peer attributes as text. A number and its unit are joined by a no-break space.

const REACHABILITY = {
  direct: "direct",
  mapped: "port mapping",
  relayed: "behind NAT", // each path to it is either punched or relayed
  untested: "reachability untested",
  unreachable: "not reachable from outside",
};

export function duration(seconds) {
  if (seconds >= 1) return `${seconds.toFixed(1)}\u00a0s`;
  return `${(1000 * seconds).toFixed(seconds < 0.1 ? 1 : 0)}\u00a0ms`;
}

/** Each unit's name, bytes and decimals. */
const UNITS = [["GiB", 2 ** 30, 1], ["MiB", 2 ** 20, 0], ["KiB", 2 ** 10, 0]];

const unitOf = (bytes) => UNITS.find(([, scale]) => bytes >= scale) ?? UNITS.at(-1);

export function size(bytes) {
  const [unit, scale, digits] = unitOf(bytes);
  return `${Math.max(1, bytes / scale).toFixed(digits)}\u00a0${unit}`;
}

/** Format a part of a size in the unit of the whole, such as "0.4 of 9.0 GiB". */
export function sizeOf(part, whole) {
  const [, scale, digits] = unitOf(whole);
  return `${(part / scale).toFixed(digits)} of ${size(whole)}`;
}

export const count = (number, noun) => `${number}\u00a0${noun}${number === 1 ? "" : "s"}`;

export const layers = (peer) => `layers\u00a0${peer.layers[0]}:${peer.layers[1]}`;

export const isLoopback = (peer) => /^(127\.[\d.]+|\[::1\]|localhost):/.test(peer.address);

/** Return how other peers reach `peer`, or undefined if it does not say or has nothing to test. */
export const reachability = (peer) => (peer.reachability === "untested" && isLoopback(peer) ? undefined : REACHABILITY[peer.reachability]);

/** Return how `sender` last reached a `receiver` behind NAT, or undefined if it does not say. */
export const natPath = (sender, receiver) => ({ direct: "direct, punched", relayed: "relayed" })[sender.nat_paths?.[receiver.peer_id]];

export const draftHead = (peer) => peer.draft_head && `${peer.draft_head} draft head`;
