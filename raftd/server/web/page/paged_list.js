// A list that is loaded one page at a time, and is kept up to date.

import { recall, remember, update } from "./app.js";
import { errorText, isPastEnd, pager, quiet } from "./parts.js";

// `subject` names the rows. `loadPage(start)` returns { rows, next }, where `next` is the start of
// the next page, if any. A page is loaded again after `freshMs`.
export const newPagedList = (subject, loadPage, freshMs) => ({
  subject,
  loadPage,
  freshMs,
  page: null,
  pageStarts: recall(subject) ?? [""],
  problem: "",
  loading: null,
  loadedAt: 0,
});

export function updateList(list) {
  if (!list.loading && Date.now() - list.loadedAt > list.freshMs) reloadList(list);
}

export async function reloadList(list) {
  const loading = (list.loading = {});
  const result = await list.loadPage(list.pageStarts.at(-1)).then(
    (page) => ({ page, problem: "" }),
    (error) => ({ problem: error.message }),
  );
  if (list.loading !== loading) return; // the user has moved to another page
  if (result.page && isPastEnd(list.pageStarts, result.page.rows, result.page.next)) {
    list.pageStarts = list.pageStarts.slice(0, -1);
    await reloadList(list);
    return;
  }
  Object.assign(list, result, { loading: null, loadedAt: Date.now() });
  update();
}

// `drawRows` returns the table.
export function pagedList(list, drawRows) {
  const { page, pageStarts, problem, subject } = list;
  const go = (starts) => {
    list.pageStarts = starts;
    remember(subject, starts);
    page.next = null; // until the page has arrived
    reloadList(list);
    update();
  };
  return [
    problem && errorText(`Cannot load the ${subject}. ${problem}`),
    page ? drawRows(page.rows) : !problem && quiet("Loading …"),
    page && pager({ pageStarts, next: page.next, go, label: `Pages of the ${subject}` }),
  ];
}
