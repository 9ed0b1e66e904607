"""Checks contrast according to WCAG 2.2 level AA, from the browser's computed styles."""

# An expression that lists all elements with too little contrast: below 4.5:1 for text of any size,
# and below 3:1 for bars and the borders of fields.
LOW_CONTRAST = """(() => {
  const pen = new OffscreenCanvas(1, 1).getContext('2d', { willReadFrequently: true });
  // Paints colours over each other, and returns the relative luminance of the result.
  const luminance = (colours) => {
    for (const colour of ['white', ...colours]) {
      pen.fillStyle = colour;
      pen.fillRect(0, 0, 1, 1);
    }
    const [r, g, b] = [...pen.getImageData(0, 0, 1, 1).data].map((it) => it / 255)
      .map((it) => (it <= 0.04045 ? it / 12.92 : ((it + 0.055) / 1.055) ** 2.4));
    return 0.2126 * r + 0.7152 * g + 0.0722 * b;
  };
  const grounds = (it) => (it ? [...grounds(it.parentElement), getComputedStyle(it).backgroundColor] : []);
  const faint = [];
  let count = 0;
  const check = (element, colour, behind, least) => {
    const [dark, light] = [[...grounds(behind), colour], grounds(behind)].map(luminance).sort((a, b) => a - b);
    const ratio = (light + 0.05) / (dark + 0.05);
    count += 1;
    if (ratio < least) faint.push(`${ratio.toFixed(2)}: ${element.outerHTML.slice(0, 80)}`);
  };
  for (const it of document.body.querySelectorAll('*')) {
    if (!it.checkVisibility() || it.matches(':disabled')) continue;
    const style = getComputedStyle(it);
    if (style.opacity !== '1') faint.push(`not opaque: ${it.outerHTML.slice(0, 80)}`);
    const hasText = [...it.childNodes].some((node) => node instanceof Text && node.data.trim());
    if (hasText || it.matches('input, select')) check(it, style.color, it, 4.5);
    if (it.placeholder) check(it, getComputedStyle(it, '::placeholder').color, it, 4.5);
    if (it.matches('input, select')) check(it, style.borderTopColor, it, 3);
    if (it.matches('.bar.hold, .bar.wait')) check(it, style.backgroundColor, it.parentElement, 3);
  }
  return count > 20 ? faint : [`only ${count} elements were checked`];
})()"""
