// Element construction. Strings always become text nodes, never markup.

const SVG = "http://www.w3.org/2000/svg";
const FEEDBACK_MILLISECONDS = 1500;

export const byId = (id) => document.getElementById(id);

/** Return one of the gateway's messages as a sentence. */
export const sentence = (message) => message && `${message[0].toUpperCase()}${message.slice(1)}.`;

/** Return such a message as nodes, with each command in backticks as <code>. Never pass it a user's text. */
export const withCode = (message) => (message ?? "").split(/`([^`]+)`/).map((part, index) => (index % 2 ? create("code", "", part) : part));

/** Show a message in the element `id` unless it is there already, since a screen reader announces every change. */
export function showMessage(id, message) {
  const shown = create("span", "", ...withCode(message));
  if (byId(id).textContent !== shown.textContent) byId(id).replaceChildren(...shown.childNodes);
}

/** Create a box with an error's message, followed by `remedies`. */
export const errorBox = (message, ...remedies) => create("div", "error", create("p", "", ...withCode(message)), ...remedies);

/** Show a message above the text field, or with "" none. */
export const notify = (message) => showMessage("notice", sentence(message));

/** Create an element. Children that are null, undefined, false or "" are left out. */
export function create(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children.filter(Boolean));
  return element;
}

/** Create a button. `iconName` names a symbol in index.html. */
export function button(className, iconName, label, onClick) {
  const element = create("button", className, iconName && icon(iconName), create("span", "", label));
  element.type = "button";
  element.addEventListener("click", onClick);
  return element;
}

/** Create a button that shows only its icon. */
export const iconButton = (className, iconName, label, onClick) => Object.assign(button(`quiet ${className}`, iconName, "", onClick), { ariaLabel: label, title: label });

export function icon(name) {
  const svg = document.createElementNS(SVG, "svg");
  svg.appendChild(document.createElementNS(SVG, "use")).setAttribute("href", `#icon-${name}`);
  return svg;
}

/** Create an <img> for a Blob. */
export function picture(blob) {
  const element = Object.assign(create("img"), { src: URL.createObjectURL(blob), alt: "An attached image" });
  element.onload = element.onerror = () => URL.revokeObjectURL(element.src);
  return element;
}

export function copyButton(text) {
  const element = button("quiet copy", "copy", "Copy", async () => {
    element.lastChild.textContent = (await copy(text)) ? "Copied" : "Cannot copy";
    setTimeout(() => (element.lastChild.textContent = "Copy"), FEEDBACK_MILLISECONDS);
  });
  return element;
}

/** Create a command line with a button that copies it. */
export function command(text) {
  const words = text.split(/( )/).map((word) => (word === " " ? word : create("span", "", word)));
  return create("div", "command", create("code", "", ...words), copyButton(text));
}

async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // The Clipboard API is missing when the gateway is on another machine and uses plain HTTP.
    const onCopy = (event) => {
      event.clipboardData.setData("text/plain", text);
      event.preventDefault();
    };
    document.addEventListener("copy", onCopy);
    const isCopied = document.execCommand("copy");
    document.removeEventListener("copy", onCopy);
    return isCopied;
  }
}

/** Replace the children of `parent`, keeping those that are unchanged, so that polling does not clear a text selection. */
export function update(parent, children) {
  children.forEach((child, index) => {
    const old = parent.children[index];
    if (!old) parent.append(child);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.children.length > children.length) parent.lastElementChild.remove();
}
