// Keeps a page up to date, shows the answers to actions, and follows the output of a task.

const UPDATE_MS = 2000;
const REACTION_MS = 600; // for so long a button that has moved takes no clicks
const OUTPUT_MS = 300;
const OUTPUT_MAX = 100_000; // characters that are shown of each step

const content = document.getElementById("content");
const connection = document.getElementById("connection");
const feedback = document.getElementById("feedback");
const live = document.getElementById("live");

const NOTICES = {
  unreachable: "Redis is not reachable. This page shows what it last knew, and keeps trying.",
  slow: "Redis has not answered yet. This page shows what it last knew, and keeps trying.",
  server: "The dashboard's server is not reachable. This page keeps trying.",
  refused: "You are no longer logged in. Reload this page.",
};

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const isWatched = () => !document.hidden && live.ariaPressed === "true";

// -- updates --------------------------------------------------------------------------------------

let updates = 0;

function notice(kind) {
  const text = NOTICES[kind] ?? "";
  if (connection.textContent !== text) connection.textContent = text; // a screen reader says it once
}

const actionButtons = () => [...content.querySelectorAll("[hx-post] button")];
const meaning = (button) => button.form.getAttribute("hx-vals") + button.value;

// A click that is under way was meant for what was in that place before the update.
function holdMovedButtons(before) {
  const moved = actionButtons().filter((button) => {
    const was = before.get(meaning(button)), is = button.getBoundingClientRect();
    return !was || Math.hypot(is.x - was.x, is.y - was.y) > is.height / 4;
  });
  for (const button of moved) button.animate({ pointerEvents: ["none", "none"] }, REACTION_MS);
}

async function update() {
  const number = ++updates;
  let response, text;
  try {
    const headers = { "X-Coordq-Version": content.dataset.version || "none" };
    const signal = AbortSignal.timeout(20_000);
    response = await fetch(location.href, { headers, signal, redirect: "manual" });
    text = await response.text();
  } catch {
    return notice("server");
  }
  if (number !== updates) return; // a later update has overtaken this one
  if (!response.ok) return notice(response.status >= 500 ? "server" : "refused");
  notice(response.headers.get("X-Coordq-Redis"));
  const version = response.headers.get("X-Coordq-Version");
  if (!version) return;
  content.dataset.version = version;
  const hadFocus = content.contains(document.activeElement);
  const before = new Map(actionButtons().map((one) => [meaning(one), one.getBoundingClientRect()]));
  await htmx.swap({ sourceElement: content, target: content, text, swap: "innerMorph" });
  holdMovedButtons(before);
  if (hadFocus && document.activeElement === document.body) content.focus({ preventScroll: true });
}

// A large graph opens at its first failed node.
function showFailedNode() {
  const box = content.querySelector(".picture .box.bad");
  if (!box) return;
  const picture = box.closest(".picture");
  const node = box.getBoundingClientRect(), frame = picture.getBoundingClientRect();
  const left = node.x - frame.x - (frame.width - node.width) / 2;
  picture.scrollBy({ left, top: node.y - frame.y - (frame.height - node.height) / 2 });
}

async function keepUpdating() {
  if (!content.dataset.version) await update();
  showFailedNode();
  for (;;) {
    await sleep(UPDATE_MS);
    if (isWatched()) await update();
  }
}

document.addEventListener("visibilitychange", () => isWatched() && update());
live.addEventListener("click", () => {
  live.ariaPressed = String(live.ariaPressed !== "true");
  if (isWatched()) update();
});

// -- actions --------------------------------------------------------------------------------------

let pressed = null;

// The second click of a double click would hit the next row's button, or that of the question.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("[hx-post] button")) event.preventDefault();
}, true);

document.addEventListener("submit", (event) => {
  if (content.contains(event.target)) pressed = event.submitter;
}, true);

new MutationObserver(() => {
  const dialog = feedback.querySelector("dialog");
  if (dialog) return dialog.showModal();
  const toast = feedback.querySelector(".toast");
  if (!toast) return;
  if (document.activeElement === document.body) pressed?.focus({ preventScroll: true });
  if (toast.matches(".good")) setTimeout(() => toast.remove(), 10_000);
  update();
}).observe(feedback, { childList: true });

feedback.addEventListener("click", (event) => {
  if (event.target.matches("[data-dismiss]")) feedback.replaceChildren();
});

// A field of one line is a textarea too, so that a text with line breaks can be pasted into it.
feedback.addEventListener("keydown", (event) => {
  const field = event.target;
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  if (!field.matches("textarea") || field.value.includes("\n")) return;
  event.preventDefault();
  field.form.requestSubmit();
});

// Shows a problem inside the open form, which so keeps what was typed. Returns whether it did.
function showInForm(html) {
  const place = feedback.querySelector(".task-form[open] [role=alert]");
  if (!place) return false;
  const problem = new DOMParser().parseFromString(html, "text/html").querySelector(".toast.bad p");
  if (!problem) return false;
  const callout = Object.assign(document.createElement("div"), { className: "callout bad" });
  callout.textContent = problem.textContent;
  place.replaceChildren(callout);
  place.scrollIntoView({ block: "nearest" });
  return true;
}

// A proxy's error page is not ours to show, and an action without an answer may have been done.
function failed(event) {
  event.preventDefault();
  const html = `<div class="toast bad">
    <p>The server has not confirmed this action. Check whether it was done.</p>
    <button data-dismiss>Close</button></div>`;
  if (!showInForm(html)) feedback.innerHTML = html;
}

document.addEventListener("htmx:after:request", (event) => {
  if (showInForm(event.detail.ctx.text)) event.preventDefault();
});
document.addEventListener("htmx:error", failed);
document.addEventListener("htmx:before:response", (event) => {
  if (![200, 403].includes(event.detail.ctx.response.status)) failed(event);
});

// -- the output of a task -------------------------------------------------------------------------

// Control characters and those that turn the direction of text are spelled out.
const printable = (text) =>
  text.replace(/[^\P{Cc}\n\t]|[\u202a-\u202e\u2066-\u2069]/gu, (one) =>
    `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`);

function showOutput(pre, steps, error) {
  const isAtEnd = pre.scrollHeight - pre.scrollTop - pre.clientHeight < 20;
  const labels = new Map(Object.entries(JSON.parse(pre.parentElement.dataset.labels)));
  pre.replaceChildren();
  for (const [step, chunks] of [...steps, ["", [error ?? ""]]]) {
    const text = chunks.join("");
    if (!text) continue;
    // An agent's step has a generated key, and gets its label when it has ended.
    const isGenerated = /\/\d+\/model|\]#\d+$|[0-9a-f]{10}/.test(step) && labels.size;
    const known = labels.get(step) ?? (isGenerated ? "latest call" : step);
    const name = printable(known).replace(/#1$/, ""); // only repeats of a step are numbered
    const label = Object.assign(document.createElement("b"), { textContent: name });
    const left = text.length - OUTPUT_MAX;
    const cut = left > 0 ? `… ${left.toLocaleString("en")} earlier characters …\n` : "";
    pre.append(label, cut + printable(text.slice(-OUTPUT_MAX)));
  }
  if (isAtEnd) pre.scrollTop = pre.scrollHeight;
}

async function followOutput() {
  const steps = new Map();
  let cursor = "", readVersion = null, shownLabels = null, error;
  for (; ; await sleep(OUTPUT_MS)) {
    const card = document.getElementById("output");
    if (!card || !isWatched()) continue;
    const { url, state, taskVersion, labels } = card.dataset;
    if (shownLabels !== labels && steps.size) showOutput(card.querySelector("pre"), steps, error);
    shownLabels = labels;
    if (readVersion === taskVersion) continue;
    const page = await fetch(`${url}&after=${cursor}`).then((one) => one.json()).catch(() => null);
    if (!page) {
      await sleep(UPDATE_MS);
      continue;
    }
    for (const [step, index, text] of page.items ?? []) {
      if (!steps.has(step)) steps.set(step, []);
      if (text === null) steps.get(step).splice(index);
      else steps.get(step)[index] = text;
    }
    error = page.error;
    if (error || page.items.length) showOutput(card.querySelector("pre"), steps, error);
    // A task that does not run emits nothing until it changes.
    const isIdle = page.error || page.has_ended || (state !== "running" && !page.items.length);
    if (isIdle) readVersion = taskVersion;
    cursor = page.cursor ?? cursor;
  }
}

// On a phone the navigation scrolls. `scrollIntoView` would also move where the tab key starts.
const here = document.querySelector(".side [aria-current]");
here?.parentElement.scrollTo({ left: here.offsetLeft - (innerWidth - here.offsetWidth) / 2 });
keepUpdating();
if (location.pathname.endsWith("/tasks/show")) followOutput();
