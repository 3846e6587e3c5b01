// Tracks the visible height: an on-screen keyboard covers half the window, and not every browser exposes that to CSS.

const SHORT = 480; // pixels; a phone on its side, or upright under its keyboard
const TINY = 260; // pixels; a phone on its side under its keyboard, where only a few lines and the text field fit
const root = document.documentElement;

function fit() {
  if (visualViewport.scale > 1.01) return; // pinch zoom shrinks the visual viewport, but not the layout
  root.style.setProperty("--height", `${visualViewport.height}px`);
  root.classList.toggle("short", visualViewport.height < SHORT);
  root.classList.toggle("tiny", visualViewport.height < TINY);
  // Some browsers scroll the page when the keyboard opens. Undo that, since the resized page fits.
  if (root.classList.contains("short") && document.activeElement?.id === "message") scrollTo(0, 0);
}

visualViewport.addEventListener("resize", fit);
fit();
