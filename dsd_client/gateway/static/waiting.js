// The panel that stands in for the chat while the swarm cannot serve the model: the cause, and each machine's progress.

import { byId, create, showMessage, update, withCode } from "./dom.js";
import { layers, size } from "./format.js";
import { facts, hardware, heading, isPaused, problem, progress } from "./machines.js";
import { follow } from "./scrolling.js";

const TITLES = { peers: "Looking for the swarm", hub: "Waiting for the model hub", upgrade: "A machine needs an upgrade" };
const STATES_WITH_RECORD = ["downloading", "loading", "serving", "draining"];

/** Draw or hide the panel. `swarm` is null while the gateway does not answer, and `machine` without controls. */
export function drawWaiting(swarm, machine) {
  byId("waiting").hidden = !swarm || swarm.is_covered;
  if (byId("waiting").hidden) return;
  const [title, text] = cause(swarm, machine);
  showMessage("waiting-title", title);
  showMessage("waiting-text", text);
  update(byId("waiting-machines"), [...ownItem(swarm.peers, machine), ...swarm.peers.map(peerItem)]);
  byId("waiting-resume").hidden = !machine?.is_paused && machine?.pause !== "battery";
  byId("waiting-add").classList.toggle("primary", swarm.missing_memory_bytes > 0 && !isPaused(machine));
  follow();
}

/** Return a title and a sentence for what the user should know first. */
function cause({ waiting, outage, outage_cause: departure, missing_memory_bytes: missing, peers }, machine) {
  const others = peers.filter((peer) => !peer.isOwn && ["serving", "joining"].includes(peer.state));
  const isReplaced = others.some((peer) => missing === 0 || peer.next_layers || peer.state === "joining");
  if (machine?.is_paused && isReplaced) return ["This machine is paused", "The other machines are taking over its layers."];
  if (machine?.is_paused) return ["This machine is paused", "The swarm cannot serve the model without it. Resume it, or add another machine."];
  if (isPaused(machine)) return ["This machine is paused", `${machine.detail}.`];
  if (machine?.state === "starting") return ["This machine is starting", "It looks for the other machines, and chooses its layers."];
  if (machine?.state === "restarting") return ["This machine is restarting", machine.detail];
  // This machine's row names the cause, and the gateway's advice is for nodes that were started by hand.
  if (waiting?.reason === "peers" && machine && machine.state !== "serving") return [TITLES.peers, "The chat starts by itself when the swarm is ready."];
  if (waiting?.reason in TITLES) return [TITLES[waiting.reason], waiting.message];
  if (outage && missing === 0 && peers.some((peer) => ["serving", "joining", "draining"].includes(peer.state))) return ["A machine has left", `${departure}. The others are taking over its layers.`];
  if (outage) return ["A machine is missing", `${outage}.`];
  if (machine?.problem) return ["A machine cannot be reached", `${machine.problem}.`];
  if (missing > 0) return [`${size(missing)} of memory is missing`, "The model does not fit yet. Add a machine that can spare that much."];
  if (peers.some((peer) => peer.state === "joining")) {
    return ["Loading the model", "Each machine downloads only its own layers. The chat starts by itself when all are ready."];
  }
  if (waiting?.reason === "loading") return ["Almost ready", waiting.message];
  if (missing === 0) return ["Dividing the layers", "These machines have enough memory. The chat starts by itself when they serve every layer."];
  return ["Some layers are not served", waiting?.message ?? "The chat continues when the machines serve every layer again."];
}

function peerItem(peer) {
  return create("li", peer.state, heading(peer), facts(...hardware(peer), peer.layers && layers(peer)), progress(peer), problem(peer));
}

/** Return an item for this machine while the swarm has no record of it: it is starting, waiting, paused or has crashed. */
function ownItem(peers, machine) {
  if (!machine || peers.some((peer) => peer.isOwn)) return [];
  if (!machine.peer_id && peers.length && STATES_WITH_RECORD.includes(machine.state)) return []; // it is one of `peers`
  const title = create("div", "title", create("b", "", "This machine"), create("span", "state", machine.state));
  return [create("li", "own", title, facts(machine.detail && create("span", "", ...withCode(machine.detail))))];
}
