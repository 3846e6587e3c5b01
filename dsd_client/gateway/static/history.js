// The list of saved conversations. The URL's fragment names the open one, so links, reloads and Back all work.

import { button, byId, create } from "./dom.js";
import { deleteConversation, listConversations } from "./storage.js";

const MAX_TITLE_CHARACTERS = 80;

/** Draw the list. `onDelete` is called with the id of a conversation that the user has deleted. */
export function drawHistory(openId, onDelete) {
  const items = listConversations().map(({ id, turns }) => {
    const title = (turns[0].prompt || turns[0].documents?.[0]?.name || "Image").slice(0, MAX_TITLE_CHARACTERS);
    const link = Object.assign(create("a", "", title), { href: `#${id}`, title, dir: "auto" });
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
