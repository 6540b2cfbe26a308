// Returns the layout problems of the open page. The argument says whether the proof must end on the first screen.
const [oneScreen] = arguments;
const problems = [];
const root = document.documentElement;

// One box for each rendered line of text.
const boxes = [];
const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (walker.nextNode()) {
  const node = walker.currentNode;
  const range = document.createRange();
  range.selectNodeContents(node);
  for (const box of range.getClientRects()) {
    if (node.data.trim() && box.width > 0) boxes.push({ node, box, text: node.data.slice(0, 40) });
  }
}

const overlap = (a, b) =>
  Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1 && Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 2;
const contains = (a, b) => b.left > a.left - 1 && b.right < a.right + 1 && b.top > a.top - 2 && b.bottom < a.bottom + 2;
for (const [index, { node, box, text }] of boxes.entries()) {
  const frame = node.parentElement.closest(".bar, .label, .fold, svg, section, body");
  if (!contains(frame.getBoundingClientRect(), box)) problems.push(`'${text}' leaves its frame`);
  if (parseFloat(getComputedStyle(node.parentElement).fontSize) < 11) problems.push(`'${text}' is too small`);
  for (const other of boxes.slice(index + 1)) {
    if (other.node !== node && overlap(box, other.box)) problems.push(`'${text}' overlaps '${other.text}'`);
  }
}

if (root.scrollWidth > root.clientWidth) problems.push("the page scrolls sideways");
const bottom = document.querySelector("#proof")?.getBoundingClientRect().bottom;
if (oneScreen && bottom > innerHeight) problems.push(`the proof ends at ${bottom} px`);
if (document.querySelector("script, img")) problems.push("text became markup");
if ([...document.links].some((link) => link.protocol !== "file:")) problems.push("a link leaves the directory");
return problems;
