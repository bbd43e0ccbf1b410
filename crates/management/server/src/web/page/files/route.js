// The URL of each view: `#/volumes/db/snapshots?sort=Size`. It is all in the fragment, so the page can be at any path of a proxy.

/** @param {string} part */
function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    // Somebody typed a `%`. It is then part of a name.
    return part;
  }
}

export function here() {
  const [path, ...query] = location.hash.slice(1).split("?");
  const parts = path.split("/").filter(Boolean).map(decode);
  // Bookmarks may have the earlier name of this view.
  if (parts[0] === "installation") parts[0] = "servers";
  return { parts, query: new URLSearchParams(query.join("?")) };
}

/** @param {...string} parts */
export const href = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;

/** @param {...string} parts */
export function go(...parts) {
  location.hash = href(...parts);
}

/**
 * Changes the query of this view, without an entry in the browser's history. An empty value removes a parameter.
 * @param {Record<string, string>} changes
 */
export function choose(changes) {
  const { parts, query } = here();
  for (const [name, value] of Object.entries(changes)) {
    if (value) query.set(name, value);
    else query.delete(name);
  }
  location.replace(href(...parts) + (`${query}` ? `?${query}` : ""));
}
