// "Pair a phone": shows the link and the QR code that open this page on another device. `dsd up` provides their routes.

import { button, byId, copyButton, create, errorBox, sentence } from "./dom.js";
import { post } from "./gateway.js";

const ROUTE = "v1/dsd/machine";

/** Draw rows of "0" and "1", one pixel for each module. The style sheet scales it. */
function qrCode(rows) {
  const canvas = Object.assign(create("canvas"), { id: "qr-code", width: rows.length, height: rows.length, role: "img", ariaLabel: "QR code" });
  const context = canvas.getContext("2d");
  rows.forEach((row, y) => {
    [...row].forEach((module, x) => {
      context.fillStyle = module === "1" ? "#000" : "#fff";
      context.fillRect(x, y, 1, 1);
    });
  });
  return canvas;
}

const linkRow = (link) => create("div", "command", create("code", "", link), copyButton(link));

async function offer() {
  const { link, other_links: others, qr_code: rows } = await post(`${ROUTE}/pair`);
  return [
    qrCode(rows),
    create("p", "", "Scan this with a phone on the same network, or open:"),
    ...[link, ...others].map(linkRow),
    create("p", "hint", `If the page does not open, allow TCP port ${new URL(link).port} in this machine's firewall.`),
    create("p", "hint", "Anyone who has this link can use the swarm."),
    button("", null, "Lock all paired devices out", () => show(unpair)),
  ];
}

async function unpair() {
  await post(`${ROUTE}/unpair`);
  return [create("p", "", "The paired devices are locked out.")];
}

async function offerAnew() {
  await unpair();
  return offer();
}

function failure({ message, code }) {
  if (code !== "address_in_use") return [errorBox(message)];
  const [cause] = message.split("; "); // the button is the remedy
  return [errorBox(sentence(cause)), button("", null, "Pair all devices anew, on a free port", () => show(offerAnew))];
}

async function show(content) {
  const waiting = create("p", "hint", "One moment…");
  byId("pairing").replaceChildren(waiting);
  const found = await content().catch(failure);
  if (waiting.isConnected) waiting.replaceWith(...found); // otherwise the dialog was closed meanwhile
}

byId("pair-phone").addEventListener("click", () => {
  byId("pair").showModal();
  show(offer);
});
byId("pair").addEventListener("close", () => byId("pairing").replaceChildren()); // the link holds the key
