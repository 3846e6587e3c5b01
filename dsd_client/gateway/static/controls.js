// The owner's controls: this machine's state, Pause and Resume, and "Add a machine". `dsd up` provides their routes.

import { button, byId, command, create, errorBox, showMessage } from "./dom.js";
import { get, post } from "./gateway.js";
import { openMembers } from "./members.js";
import { isSwitching } from "./models.js";
import { ownerKey } from "./owner_key.js";

const ROUTE = "v1/dsd/machine";
const HANDING_OVER = "it serves until";
const FETCHING = "fetching ";
const PAUSE_NOW = "Pause without waiting? The model stops for everyone until the other machines have loaded this one's layers.";
const PAUSE_DURING_SWITCH = "Pause this machine? That cancels the switch to another model, unless the machines are loading it already.";
const PLAIN_COMMAND = "dsd-node start --listen 0.0.0.0:4100 --join TOKEN";

/** This machine's node as the gateway reports it, or null if it does not. */
export let machine = null;
let hasControls = false;
let refusedKey = null; // the controls do not answer to this key; retiring the shared code replaces it
let isChanging = false; // the gateway has yet to answer a pause or a resume
let clicks = 0;
let listener = () => {};

const cancelLayers = button("stop-download", null, "Cancel and pause", (click) => changePause(click, "pause"));
const cancelDrafter = button("stop-download", null, "Cancel the download", stopDrafterDownload);
cancelLayers.hidden = cancelDrafter.hidden = true;
byId("waiting-resume").after(cancelLayers);
byId("drafts").after(cancelDrafter);

const isRefused = () => refusedKey === ownerKey();

export const onMachineChange = (onChange) => (listener = onChange);

export function offerControls(areOffered, isPairedDevice) {
  byId("add-machine").hidden = byId("waiting-add").hidden = isPairedDevice;
  if (areOffered === hasControls) return;
  hasControls = areOffered;
  if (hasControls) refreshMachine();
  else show(null);
}

export async function refreshMachine() {
  if (!hasControls || isRefused()) return;
  const before = clicks;
  const key = ownerKey();
  const found = await get(ROUTE).catch((error) => {
    refusedKey = error.status === 403 ? key : null;
    return null;
  });
  if (clicks === before) show(found); // an answer from before a click would flip the button back
}

function show(found) {
  machine = found;
  byId("this-machine").hidden = byId("pair-phone").hidden = !machine;
  byId("no-controls").hidden = !isRefused();
  byId("open-members").hidden = !machine?.is_founder;
  cancelLayers.hidden = machine?.state !== "loading";
  cancelDrafter.hidden = !machine?.drafter?.startsWith(FETCHING);
  if (machine) {
    byId("machine-state").textContent = machine.state;
    showMessage("machine-detail", machine.detail);
    byId("pause-warning").hidden = !machine.is_needed || machine.is_paused || machine.state !== "serving";
    byId("pause-now").hidden = !machine.is_paused || !machine.detail.startsWith(HANDING_OVER);
    byId("pause").hidden = machine.state === "using";
    byId("pause").textContent = machine.is_paused ? "Resume" : "Pause";
    byId("pause").title = machine.is_paused ? "Serve layers again" : "Stop serving layers, and free this machine's memory";
  }
  listener();
}

/** Send `action`. The buttons change under the pointer, so the second click of a double-click would mean something else. */
async function changePause(click, action, question) {
  if (isChanging || click.detail > 1 || (question && !confirm(question))) return;
  isChanging = true;
  clicks += 1;
  try {
    show(await post(`${ROUTE}/${action}`));
    byId("machine-error").textContent = "";
  } catch (error) {
    showMessage("machine-error", error.message);
  }
  clicks += 1;
  isChanging = false;
}

async function stopDrafterDownload() {
  showMessage("machine-error", await post(`${ROUTE}/drafter/cancel`).then(() => "", (error) => error.message));
}

// -- adding a machine --------------------------------------------------------------------------------------------------------

/** Return the content of "Add a machine", or null if the founder has to make an invitation instead. */
async function invitation() {
  const install = create("p", "", "Install DSD on the other machine, and run:");
  if (!hasControls) {
    return [install, command(PLAIN_COMMAND), create("p", "hint", "TOKEN is the join token that each node prints when it is ready.")];
  }
  try {
    const { command: onLan, command_with_host: withHost, needs_invitation: isRetired, invited_as: person, is_public: isPublic } = await post(`${ROUTE}/invite`);
    if (isRetired) return machine?.is_founder ? null : [create("p", "", "The shared code is retired. Ask the founder to run:"), command(onLan)];
    if (isPublic) return [install, command(onLan), create("p", "hint", "This swarm is public: anyone can join it, and read what you write.")];
    if (person) return [install, command(onLan), create("p", "hint", `This invitation is only for the machines of ${person}. The founder invites other people.`)];
    const elsewhere = withHost ? [create("p", "", "If it is on another network, or does not find this machine:"), command(withHost)] : [];
    return [install, command(onLan), ...elsewhere, create("p", "hint", "Anyone who has this code can join, and read what you write.")];
  } catch (error) {
    return [errorBox(error.message)];
  }
}

async function openInvitation() {
  const content = await invitation();
  if (!content) return openMembers(true);
  byId("invitation").replaceChildren(...content);
  byId("invite").showModal();
}

/** Ask for the controls again, since this browser may have a new key. */
function retry() {
  refusedKey = null;
  refreshMachine();
}

document.addEventListener("ownerchange", retry);
byId("settings").addEventListener("close", retry);
byId("pause").addEventListener("click", (click) => changePause(click, machine.is_paused ? "resume" : "pause", !machine.is_paused && isSwitching() && PAUSE_DURING_SWITCH));
byId("pause-now").addEventListener("click", (click) => changePause(click, "pause?at_once=true", PAUSE_NOW));
byId("waiting-resume").addEventListener("click", (click) => changePause(click, "resume"));
for (const id of ["add-machine", "waiting-add"]) byId(id).addEventListener("click", openInvitation);
byId("invite").addEventListener("close", () => byId("invitation").replaceChildren()); // the command holds the swarm's secret
