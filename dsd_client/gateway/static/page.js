// The page: a chat on one side, the swarm on the other.

import * as chat from "./chat.js";
import { get } from "./gateway.js";
import * as swarm from "./swarm.js";
import "./viewport.js";

const RETRY_MILLISECONDS = 3000;
const ready = document.getElementById("ready");

function showStatus(state, text) {
  ready.className = state;
  ready.textContent = text;
}

/** Fetch the served model, retrying on failure: the API key may not have been entered yet. */
async function connect() {
  try {
    const { data } = await get("/v1/models");
    document.getElementById("model").textContent = data[0].id;
    chat.start(data[0].id, data[0].max_model_len);
    watchReadiness();
    swarm.watch();
  } catch (error) {
    showStatus("no", error.message);
    setTimeout(connect, RETRY_MILLISECONDS);
  }
}

async function watchReadiness() {
  if (!document.hidden) await askReadiness();
  setTimeout(watchReadiness, 3 * RETRY_MILLISECONDS);
}

async function askReadiness() {
  try {
    await get("/ready");
    showStatus("yes", "ready");
  } catch (error) {
    showStatus("no", "not ready");
    ready.title = error.message;
  }
}

connect();
