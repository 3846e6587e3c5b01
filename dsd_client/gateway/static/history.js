// The list of saved conversations. The URL's fragment names the open one, so links, reloads and Back all work.

import { runningAnswer } from "./answers.js";
import { deleteConversation, listConversations } from "./conversation_store.js";
import { button, byId, create } from "./dom.js";

/** Draw the list. `onDelete` is called with the id of a conversation that the user has deleted. */
export function drawHistory(openId, onDelete) {
  const items = listConversations().map(({ id, title }) => {
    const link = Object.assign(create("a", "", title), { href: `#${id}`, title, dir: "auto" });
    if (runningAnswer(id)) Object.assign(link, { className: "running", ariaDescription: "An answer is running" });
    if (id === openId) link.ariaCurrent = "page";
    link.addEventListener("click", () => byId("history").hidePopover());
    const remove = button("quiet delete", "delete", "", () => {
      if (!confirm(`Delete "${title}"?`)) return;
      deleteConversation(id);
      onDelete(id);
    });
    remove.ariaLabel = remove.title = "Delete this conversation";
    return create("li", "", link, remove);
  });
  byId("conversations").replaceChildren(...items);
}
