/**
 * The page's address, such as `#/connections?search=ada&connection=chat/ID`. It holds the view, the view's filters and the
 * open dialog, so each of them has a link, and survives a reload.
 */

/**
 * @typedef {{ kind: "connection" | "subscription", hub: string, id: string }} Target What a dialog shows.
 * @typedef {{ view: string, filters: URLSearchParams, target?: Target }} Route
 */

const KINDS = /** @type {const} */ (["connection", "subscription"]);

/** @returns {Route} */
export function readRoute(url = location.href) {
  const [view, ...query] = new URL(url).hash.replace(/^[#/]*/, "").split("?");
  const filters = new URLSearchParams(query.join("?"));
  let target;
  for (const kind of KINDS) {
    const [hub, id] = filters.get(kind)?.split("/") ?? [];
    if (hub && id) target = { kind, hub, id };
    filters.delete(kind);
  }
  return { view: view || "overview", filters, target };
}

/** @param {Route} route */
export function toHash({ view, filters, target }) {
  const parameters = new URLSearchParams(filters);
  if (target) parameters.set(target.kind, `${target.hub}/${target.id}`);
  const query = String(parameters).replaceAll("%2F", "/");
  return query ? `#/${view}?${query}` : `#/${view}`;
}

/** Returns the address of the view that is shown at `url`, without its dialog. */
export function viewHash(url = location.href) {
  return toHash({ ...readRoute(url), target: undefined });
}

/** @param {Target} target */
export function apiPath({ kind, hub, id }) {
  return `hubs/${encodeURIComponent(hub)}/${kind}s/${encodeURIComponent(id)}`;
}
