// "Members": the founder invites, lists and revokes people. The routes need the owner's key, from the link of `dsd up`.

import { button, byId, command, create, errorBox, sentence, withCode } from "./dom.js";
import { get, post } from "./gateway.js";
import { facts } from "./machines.js";
import { replaceOwnerKey } from "./owner_key.js";

const ROUTE = "v1/dsd/machine/members";

const hints = (notes) => notes.map((note) => create("p", "hint", ...withCode(`Note: ${note}.`)));
const machines = (names) => names.map((name) => create("bdi", "machine-name", name));

/** Open the dialog. With `toServe`, its form is set to add a machine. */
export function openMembers(toServe) {
  byId("member-serves").checked = toServe;
  byId("members").showModal();
  act(refresh);
}

/** Run one action at a time, and show its failure. */
async function act(action) {
  const focused = document.activeElement; // a disabled field loses the focus
  byId("member-fields").disabled = true;
  showOutcome();
  await action().catch((error) => {
    if (error.status === 403) byId("member-fields").hidden = true;
    showOutcome(errorBox(error.message));
  });
  byId("member-fields").disabled = false;
  if (!byId("members").open || document.activeElement !== document.body) return;
  (focused.checkVisibility() ? focused : byId("close-members")).focus({ preventScroll: true });
}

function showOutcome(...elements) {
  byId("member-outcome").replaceChildren(...(byId("members").open ? elements : [])); // an invitation is secret
  if (elements.length) byId("members").scrollTop = 0;
}

async function refresh() {
  const { invitations, shared_code: shared } = await get(ROUTE);
  const people = [...Map.groupBy(invitations, ({ name }) => name).values()].map(asPerson).toSorted((one, other) => one.is_revoked - other.is_revoked);
  byId("member-list").replaceChildren(...people.map(personItem), sharedItem(shared));
  byId("member-fields").hidden = false;
  return shared;
}

/** Merge the invitations of one name, the oldest first, since Revoke ends them all. The revoked ones count only if all are. */
function asPerson(invitations) {
  const valid = invitations.filter((each) => !each.is_revoked);
  if (!valid.length) return invitations.at(-1);
  return { ...valid.at(-1), may_serve: valid.some((each) => each.may_serve), nodes: valid.flatMap((each) => each.nodes) };
}

function personItem({ name, may_serve: mayServe, created_at: createdAt, is_revoked: isRevoked, nodes }) {
  const ask = () => confirm("Revoke", { name }, create("p", "", "Exclude all machines of ", create("bdi", "", name), " from the swarm?"));
  const invited = createdAt && `invited ${new Date(1000 * createdAt).toLocaleDateString("en", { dateStyle: "medium" })}`;
  const action = isRevoked ? create("span", "state", "revoked") : button("", null, "Revoke", ask);
  return item(name, facts(mayServe ? "may serve" : "may use", invited, ...machines(nodes)), action);
}

function sharedItem({ is_retired: isRetired, nodes }) {
  const action = isRetired ? create("span", "state", "retired") : button("", null, "Retire", () => act(askToRetire));
  return item("The shared code", facts(isRetired ? "only invitations admit" : "admits anyone who has it", ...machines(nodes)), action);
}

const item = (name, details, action) => create("li", "", create("div", "", create("bdi", "person", name), details), action);

async function askToRetire() {
  const { nodes } = await refresh(); // a machine may have joined since the list was drawn
  const running = nodes.length ? "These are running now:" : "None is serving now.";
  const question = create("p", "", `Retire the shared code for good? That expels every machine without an invitation. ${running}`);
  confirm("Retire", { shared_code: true }, question, facts(...machines(nodes)));
}

/** Show `question`, with a button that revokes `whom`. */
function confirm(label, whom, ...question) {
  const cancel = button("", null, "Cancel", () => showOutcome());
  showOutcome(...question, create("div", "choices", cancel, button("primary", null, label, () => act(() => revoke(whom)))));
  cancel.focus();
}

async function revoke(whom) {
  const { message, notes } = await replaceOwnerKey(post(`${ROUTE}/revoke`, whom));
  showOutcome(create("p", "", ...withCode(sentence(message))), ...hints(notes));
  await refresh();
}

async function invite() {
  const wanted = { name: byId("member-name").value.trim(), may_serve: byId("member-serves").checked };
  const { name, command: text, notes } = await post(`${ROUTE}/invite`, wanted);
  byId("member-form").reset();
  showOutcome(create("p", "", "Send this privately to ", create("bdi", "", name), ", who installs DSD and runs it:"), command(text), ...hints(notes));
  await refresh();
}

document.addEventListener("ownerchange", () => byId("members").open && act(refresh));
byId("open-members").addEventListener("click", () => openMembers(false));
byId("close-members").addEventListener("click", () => byId("members").close());
byId("members").addEventListener("close", () => showOutcome());
byId("member-form").addEventListener("submit", (event) => {
  event.preventDefault();
  act(invite);
});
