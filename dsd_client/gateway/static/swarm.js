// Draws the swarm: layer coverage, the gateway's load, and every node and relay.

import { drawCoverage, drawLoad, spanBar } from "./coverage.js";
import { byId, create, showMessage, update, withCode } from "./dom.js";
import { count, draftHead, duration, layers, reachability, sizeOf } from "./format.js";
import { facts, hardware, heading, problem, progress, totals } from "./machines.js";
import { showPeers } from "./pipeline.js";

/** Show why the swarm could not be fetched. The old drawing stays, dimmed. */
export function drawSwarmError(error) {
  showMessage("coverage-text", error.message);
  byId("swarm").classList.add("stale");
}

export function drawSwarm(swarm, machine) {
  byId("swarm").classList.remove("stale");
  showPeers(swarm.peers);
  drawCoverage(swarm.coverage);
  drawLoad(swarm.load);
  update(byId("peers"), swarm.peers.map(peerItem));
  update(byId("also"), swarm.also.map(otherModelItem));
  const notes = [...swarm.set_aside, ...swarm.departed.map(({ message }) => message), swarm.better_split].filter(Boolean);
  update(byId("departed"), notes.map((message) => create("li", "hint", create("bdi", "", ...withCode(message)))));
  showMessage("drafts", draftsText(swarm.drafts, machine?.drafter));
  update(byId("relays"), relayItems(swarm.peers));
  byId("volunteers").hidden = !swarm.has_volunteers;
  drawProjector(swarm.projector_download);
}

/** The first image waits for this download, so it is shown beside the chat. */
function drawProjector(download) {
  byId("projector").hidden = !download;
  if (download) byId("projector").textContent = `Downloading the image encoder: ${sizeOf(download.loaded_bytes, download.total_bytes)}`;
}

/** Return the source of drafts and their gain. `pending` says why this machine has no draft model yet. */
function draftsText(drafts, pending) {
  if (!drafts) return "";
  const gain = drafts.tokens_per_round ? `, ${drafts.tokens_per_round.toFixed(1)} tokens per round` : "";
  return `Drafts: ${drafts.source ?? "none"}${gain}${pending ? `; ${pending}` : ""}.`;
}

function peerItem(peer, _, peers) {
  const details = facts(
    peer.layers && layers(peer),
    peer.next_layers && `moving to ${peer.next_layers.join(":")}`,
    peer.is_unconnected ? "in no pipeline" : peer.is_spare && !peer.sessions && "spare",
    peer.bottleneck && `bottleneck (${peer.bottleneck})`,
    peer.lacks_replica && peers.length > 1 && "no replica",
    peer.is_leaving && "handing its layers over",
    peer.name && peer.address,
    reachability(peer),
    peer.round_trip_seconds && `RTT ${duration(peer.round_trip_seconds)}`,
    peer.total_positions && `KV cache ${Math.round(100 * (1 - peer.free_positions / peer.total_positions))}% full`,
    peer.weights,
    peer.activations && peer.activations !== "fp32" && `${peer.activations} activations`,
    peer.uplink_bytes_per_second && `${((8 * peer.uplink_bytes_per_second) / 1e6).toFixed(1)} Mbit/s uplink`,
    draftHead(peer),
    peer.release && `DSD ${peer.release}`,
    ...peer.relays.map((relay) => `relay at ${relay}`),
  );
  const span = peer.layers && spanBar(peer.layers, peer.num_layers);
  return create("li", peer.state, heading(peer), facts(...hardware(peer)), span, details, work(peer), peer.layout && facts(peer.layout), progress(peer), problem(peer));
}

/** Return a row for a model that is loaded beside the one that is shown, or that a machine is set to keep loaded. */
function otherModelItem({ name, machines, is_second: isSecond, context_length: tokens, problem: why }) {
  const who = create("span", "who", create("bdi", "machine-name", name), isSecond && create("span", "tag", "second model"));
  const title = create("div", "title", who, create("span", "state", why ? "not ready" : "serving"));
  const details = facts(create("bdi", "", `on ${machines.join(" and ")}`), tokens && `context ${tokens.toLocaleString("en")}`);
  return create("li", why ? "" : "serving", title, details, why && create("div", "problem", ...withCode(why)));
}

/** Return a row with a peer's sessions and the work that it has done, or null if it has had none. */
function work(peer) {
  const { sessions, waiting } = peer;
  const done = totals(peer);
  if (!sessions && !done) return null;
  return facts(sessions === 0 ? "idle" : sessions && count(sessions, "session"), waiting && `${waiting}\u00a0waiting`, done);
}

/** List the relays that peers use. A relay-only node holds no layers, so it appears only here. */
function relayItems(peers) {
  const uses = peers.flatMap((peer) => peer.relays);
  return [...new Set(uses)].map((relay) => {
    const nodes = count(uses.filter((used) => used === relay).length, "node");
    return create("li", "title", create("span", "address", relay), create("span", "state", `relay for ${nodes}`));
  });
}
