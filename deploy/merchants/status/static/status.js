// Refreshes the page in place, and warns when that fails.
const INTERVAL_MS = 15000;

setInterval(async () => {
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(INTERVAL_MS) });
    if (!response.ok) throw new Error(response.statusText);
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
    for (const id of ["offline", "summary", "services", "windows"]) {
      const [shown, next] = [document, fresh].map((page) => page.getElementById(id));
      if (!shown.isEqualNode(next)) shown.parentNode.replaceChild(next, shown);
    }
  } catch {
    document.getElementById("offline").hidden = false;
    document.getElementById("age")?.remove();
  }
}, INTERVAL_MS);
