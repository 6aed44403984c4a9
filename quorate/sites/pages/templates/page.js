// Without this script, the page is complete, and is loaded again by hand.
const seconds = 3, lost = document.getElementById("lost");

// Make an element equal to a fresh one. What has an id keeps its identity, so that nobody's focus, text or open
// details are lost, no button changes its meaning under a finger, and screen readers read only what is new.
function renew(old, fresh) {
  for (const name of fresh.getAttributeNames())
    if (old.getAttribute(name) !== fresh.getAttribute(name)) old.setAttribute(name, fresh.getAttribute(name));
  for (const name of old.getAttributeNames())
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  let place = old.firstChild;
  for (const want of [...fresh.childNodes]) {
    const same = want.id ? [...old.children].find((each) => each.id === want.id)
      : place && !place.id && place.nodeName === want.nodeName ? place : null;
    if (!same) old.insertBefore(want, place);
    else if (same.nodeType !== Node.ELEMENT_NODE) {
      if (same.nodeValue !== want.nodeValue) same.nodeValue = want.nodeValue;
    } else renew(same, want);
    if (same && same === place) place = place.nextSibling;
    else if (same) old.insertBefore(same, place);
  }
  while (place) {
    const next = place.nextSibling;
    place.remove();
    place = next;
  }
}

async function update() {
  if (document.hidden) return;
  try {
    const answer = await fetch("/?live", {cache: "no-store", signal: AbortSignal.timeout(15000)});
    const fresh = new DOMParser().parseFromString(await answer.text(), "text/html");
    const main = fresh.querySelector("main");
    if (!answer.ok) throw new Error(main ? main.textContent.trim() : answer.statusText);
    renew(document.querySelector("main"), main);
    document.title = fresh.title;
    if (lost.textContent) lost.textContent = "";
  } catch (error) {
    const why = error instanceof TypeError || error.name === "TimeoutError" ? "Its program does not answer." : error.message;
    const text = `This page is not up to date any more. ${why}`;
    if (lost.textContent !== text) lost.textContent = text;
  }
}

async function follow() {
  await update();
  setTimeout(follow, 1000 * seconds);
}

if (location.search) history.replaceState(null, "", "/");  // the secret need not stay in sight
document.addEventListener("visibilitychange", update);
setTimeout(follow, 1000 * seconds);
