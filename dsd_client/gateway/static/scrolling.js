// Keeps the end of the transcript in view as it grows or the window shrinks, unless the user has scrolled up.

import { byId } from "./dom.js";

const ROUNDING_PIXELS = 2;
const NEAR_END_PIXELS = 48; // a growing answer moves the end away from a user who scrolls towards it

const transcript = byId("transcript");
let isFollowing = true;
let last = { scrollTop: 0, clientHeight: 0 };

export function scrollToEnd() {
  transcript.scrollTop = transcript.scrollHeight;
  noteScroll();
}

/** Bring an element or a range into the upper part of the view, and stay there. */
export function scrollTo(target) {
  const view = transcript.getBoundingClientRect();
  transcript.scrollTop += target.getBoundingClientRect().top - view.top - view.height / 3;
  isFollowing = false;
  last = { scrollTop: transcript.scrollTop, clientHeight: transcript.clientHeight };
}

/** Call after the transcript has changed. */
export function follow() {
  noteScroll(); // the scroll event may not have been delivered yet
  if (isFollowing && byId("turns").children.length) scrollToEnd();
}

function noteScroll() {
  const { scrollTop, scrollHeight, clientHeight } = transcript;
  const distance = scrollHeight - scrollTop - clientHeight;
  const moved = clientHeight === last.clientHeight ? scrollTop - last.scrollTop : 0; // a resize scrolls too
  if (distance < (moved > 0 ? NEAR_END_PIXELS : ROUNDING_PIXELS)) isFollowing = true;
  else if (moved < 0) isFollowing = false;
  last = { scrollTop, clientHeight };
}

transcript.addEventListener("scroll", noteScroll);
new ResizeObserver(follow).observe(transcript);
