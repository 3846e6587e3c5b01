// Draws the pipeline in use: gateway -> stages -> gateway, with each hop's one-way latency and each stage's time per token.

import { byId, create, update } from "./dom.js";
import { draftHead, duration, layers, natPath, reachability } from "./format.js";
import { facts, hardware, label } from "./machines.js";

let peers = [];
let route = []; // the addresses that served the open conversation's last answer
let isRunning = false;

export function showPeers(surveyed) {
  peers = surveyed;
  draw();
}

export function showRoute(addresses, running) {
  if (running === isRunning && String(addresses) === String(route)) return;
  [route, isRunning] = [addresses, running];
  draw();
}

function draw() {
  const used = stagesAt(route);
  const stages = used ?? peers.filter((peer) => peer.in_route);
  const use = used ? (isRunning ? "in use" : "of the last answer") : "for the next request";
  byId("pipeline-use").textContent = stages.length ? use : "none";
  byId("pipeline").classList.toggle("running", isRunning);
  if (!stages.length) {
    for (const id of ["pipeline", "round"]) byId(id).replaceChildren();
    return;
  }
  const hops = hopSeconds(stages);
  const items = stages.flatMap((stage, index) => [hopItem(hops[index], index ? `hidden states${over(stages[index - 1], stage)}` : "tokens"), stageItem(stage)]);
  const gateway = () => create("li", "endpoint", "Gateway");
  update(byId("pipeline"), [gateway(), ...items, hopItem(hops.at(-1), "sampled tokens"), gateway()]);
  update(byId("round"), roundSummary(hops, stages.map((stage) => stage.frame_seconds)));
}

/** Return the serving peers at `addresses` in layer order, or null unless they still cover the model. */
function stagesAt(addresses) {
  // An address alone is ambiguous: relayed nodes in two homes may have the same private address.
  const candidates = peers.filter((peer) => peer.state === "serving" && addresses.includes(peer.address));
  candidates.sort((one, other) => other.in_route - one.in_route);
  const stages = [];
  for (let layer = 0; layer !== stages[0]?.num_layers; layer = stages.at(-1).layers[1]) {
    const next = candidates.find((peer) => peer.layers[0] === layer);
    if (!next) return null;
    stages.push(next);
  }
  return stages;
}

/** Return the N + 1 one-way latencies around N stages, in seconds: half of each RTT, or null if it is not measured. */
function hopSeconds(stages) {
  const between = stages.slice(1).map((stage, index) => stage.upstream_round_trips[stages[index].peer_id] ?? null);
  return [stages[0].round_trip_seconds, ...between, stages.at(-1).round_trip_seconds].map((rtt) => rtt && rtt / 2);
}

function time(seconds) {
  return seconds === null ? create("span", "time unknown", "not measured yet") : create("span", "time", duration(seconds));
}

function over(sender, receiver) {
  const [link, path] = [sender.links?.[receiver.peer_id], natPath(sender, receiver)];
  if (!link) return path ? ` (${path})` : "";
  const speed = link.megabits >= 1000 ? `${link.megabits / 1000}\u00a0Gbit/s` : `${link.megabits}\u00a0Mbit/s`;
  return ` (${link.kind}${link.megabits ? `, ${speed}` : ""})`;
}

function hopItem(seconds, payload) {
  return create("li", "hop", create("span", "", payload), time(seconds));
}

function stageItem(peer) {
  const path = peer.reachability !== "untested" && reachability(peer); // every node of a LAN or of one machine is untested
  const tags = [path, draftHead(peer)].filter(Boolean).map((text) => create("span", "tag", text));
  const [title, subtitle] = peer.name ? [label(peer), layers(peer)] : [create("b", "", layers(peer)), label(peer)];
  return create("li", "stage", create("div", "title", title, time(peer.frame_seconds)), facts(subtitle, ...hardware(peer), ...tags));
}

/** Return a bar and a sentence that split one token's trip into compute and network time, if all parts are measured. */
function roundSummary(hops, stages) {
  if ([...hops, ...stages].includes(null)) return [];
  const segment = (kind, seconds) => {
    const element = create("i", kind);
    element.style.flexGrow = 1e6 * seconds;
    return element;
  };
  const segments = stages.flatMap((seconds, index) => [segment("network", hops[index]), segment("compute", seconds)]);
  const [network, compute] = [hops, stages].map((times) => times.reduce((sum, seconds) => sum + seconds));
  const parts = Object.entries({ compute, network }).map(([kind, seconds]) => create("span", kind, `${duration(seconds)} ${kind}`));
  return [
    create("div", "title", "One token's round trip", time(compute + network)),
    create("div", "split", ...segments, segment("network", hops.at(-1))),
    create("div", "hint", ...parts),
  ];
}
