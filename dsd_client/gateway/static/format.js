// Numbers and peer attributes as text. A number and its unit are joined by a no-break space.

const REACHABILITY = {
  direct: "direct",
  mapped: "port mapping",
  relayed: "relayed",
  untested: "reachability untested",
  unreachable: "not reachable from outside",
};

export function duration(seconds) {
  if (seconds >= 1) return `${seconds.toFixed(1)}\u00a0s`;
  return `${(1000 * seconds).toFixed(seconds < 0.1 ? 1 : 0)}\u00a0ms`;
}

export const count = (number, noun) => `${number}\u00a0${noun}${number === 1 ? "" : "s"}`;

export const layers = (peer) => `layers\u00a0${peer.layers[0]}:${peer.layers[1]}`;

/** Return how other peers reach `peer`, or undefined if it does not say. */
export const reachability = (peer) => REACHABILITY[peer.reachability];

export const draftHead = (peer) => peer.draft_head && `${peer.draft_head} draft head`;
