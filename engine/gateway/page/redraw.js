// Replaces the parts of a view by their new drawings, and keeps the user's place in them.

const FOCUSABLE = "a, button, input, select, pre";

/**
 * What stays the same of an element in the next drawing. The buttons of a table differ by their rows.
 * @param {Element} of
 */
function identity(of) {
  const row = of.closest("tr")?.querySelector("a, code")?.textContent;
  const name = of.ariaLabel ?? of.getAttribute("href") ?? of.getAttribute("name");
  const text = of.matches("pre") ? of.closest("section")?.querySelector("h2")?.textContent : of.textContent;
  return JSON.stringify([of.tagName, row, name ?? text]);
}

/**
 * The elements that can be scrolled or have the focus, each by its identity and its number among its like.
 * @param {HTMLElement} view
 */
function places(view) {
  const counts = /** @type {Map<string, number>} */ (new Map());
  const all = /** @type {NodeListOf<HTMLElement>} */ (view.querySelectorAll(FOCUSABLE));
  const named = Array.from(all, (of) => {
    const own = identity(of);
    counts.set(own, (counts.get(own) ?? 0) + 1);
    return /** @type {const} */ ([`${own} ${counts.get(own)}`, of]);
  });
  return new Map(named);
}

/**
 * Shows the parts of a view. A part that has not changed stays, with what was typed into it.
 * @param {HTMLElement} view
 * @param {Node[]} parts
 */
export function redraw(view, parts) {
  const before = [...places(view)].map(([name, of]) => ({ name, of, top: of.scrollTop }));
  const focused = document.activeElement;

  const unused = new Set(view.childNodes);
  const wanted = parts.map((part) => {
    const same = [...unused].find((shown) => shown.isEqualNode(part));
    return same && unused.delete(same) ? same : part;
  });
  unused.forEach((shown) => shown.remove());
  wanted.forEach((part, index) => {
    if (view.childNodes[index] !== part) view.insertBefore(part, view.childNodes[index] ?? null);
  });

  const after = places(view);
  for (const { name, of, top } of before) {
    if (top > 0) after.get(name)?.scrollTo({ top });
    if (of === focused) after.get(name)?.focus({ preventScroll: true });
  }
}
