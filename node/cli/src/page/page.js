"use strict";
// Refreshes the elements marked `data-live`, and searches while the user types. Every page also works without this script.
(() => {
  const PAUSE_MS = 2000;
  const gone = document.getElementById("gone");

  const load = async (address) => {
    const response = await fetch(address, { cache: "no-store", headers: { Accept: "text/html" } });
    // The login, certificate or permission has expired. A reload shows the error page with the login form.
    if (response.status === 401 || response.status === 403) location.reload();
    if (!response.ok) throw new Error(response.statusText);
    return new DOMParser().parseFromString(await response.text(), "text/html");
  };

  // An element is not replaced while it has the focus in a form control or contains a text selection.
  const inUse = (part) => {
    const selection = document.getSelection();
    const selected = selection && !selection.isCollapsed && part.contains(selection.anchorNode);
    return selected || (part.contains(document.activeElement) && document.activeElement.matches("input, select, button"));
  };

  const show = (next) => {
    for (const part of document.querySelectorAll("[data-live]")) {
      const fresh = next.querySelector(`[data-live="${part.dataset.live}"]`);
      if (!fresh || fresh.innerHTML === part.innerHTML || inUse(part)) continue;
      const focus = part.contains(document.activeElement) && document.activeElement.getAttribute("href");
      part.replaceChildren(...fresh.childNodes);
      if (focus) [...part.querySelectorAll("a")].find((link) => link.getAttribute("href") === focus)?.focus();
    }
  };

  let latestRequest = 0;
  const refresh = async () => {
    const number = ++latestRequest;
    try {
      const next = await load(location.href);
      if (number !== latestRequest) return;
      show(next);
      gone.hidden = true;
    } catch {
      if (number === latestRequest) gone.hidden = false;
    }
  };

  const form = document.querySelector("form[role=search]");
  let typing;
  form?.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(() => {
      history.replaceState(null, "", `${form.getAttribute("action")}?${new URLSearchParams(new FormData(form))}`);
      refresh();
    }, 150);
  });

  const poll = async () => {
    if (!document.hidden) await refresh();
    setTimeout(poll, PAUSE_MS);
  };
  if (document.querySelector("[data-live]")) setTimeout(poll, PAUSE_MS);
})();
