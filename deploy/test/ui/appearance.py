"""Checks how a page looks in light and dark and on a narrow screen, and saves pictures of it."""

import os

WIDE, NARROW, HEIGHT, MARGIN = 1280, 420, 800, 14
# WCAG 2 level AA for text of normal size.
MIN_CONTRAST = 4.5

# Returns the page's background and [text, colour, background] for each visible text, as sRGB. A canvas does the
# blending, and understands every colour syntax.
_COLOURS = """
const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
const paint = (colour, opacity) => {
  Object.assign(canvas, { fillStyle: colour, globalAlpha: opacity }).fillRect(0, 0, 1, 1);
  return [...canvas.getImageData(0, 0, 1, 1).data.slice(0, 3)];
};
const colours = (element, pseudo) => {
  const styles = [];
  for (let outer = element; outer; outer = outer.parentElement) styles.unshift(getComputedStyle(outer));
  let background = paint(styles[0].colorScheme.includes("dark") && arguments[0] ? "#121212" : "white", 1);
  let opacity = 1;
  for (const style of styles) {
    opacity *= style.opacity;
    background = paint(style.backgroundColor, opacity);
  }
  return [paint(getComputedStyle(element, pseudo).color, opacity), background];
};
const texts = [];
for (const element of document.body.querySelectorAll("*")) {
  if (!element.checkVisibility()) continue;
  const own = [...element.childNodes].filter((node) => node.nodeType === Node.TEXT_NODE).map((node) => node.data);
  const text = own.join("").trim() || (element.matches("input, select") ? element.name : "");
  if (text) texts.push([text, ...colours(element)]);
  if (element.placeholder) texts.push([element.placeholder, ...colours(element, "::placeholder")]);
}
return [colours(document.body)[1], texts];
"""
_BADGES_WITHOUT_WORDS = """
return [...document.querySelectorAll(".badge")].filter((e) => !/[a-z]{2}/i.test(e.textContent)).map((e) => e.outerHTML);
"""
_REPEATED_IDS = """
return [...document.querySelectorAll("[id]")].map((e) => e.id).filter((id, index, ids) => ids.indexOf(id) < index);
"""

_directory = None


def save_screenshots_in(path):
    global _directory
    path.mkdir(parents=True, exist_ok=True)
    # Opened here, because a sandbox's mounts may cover the path.
    _directory = os.open(path, os.O_DIRECTORY)


def inspect(page, name):
    """Checks the page as it is now. `name` starts the names of its pictures."""
    browser, expect = page.browser, page.lab.expect
    expect(f"{name}: has one heading", [] if len(page.texts("main#main h1")) == 1 else [str(page.texts("h1"))])
    expect(f"{name}: ids are unique", page.run(_REPEATED_IDS))
    expect(f"{name}: badges do not rely on colour", page.run(_BADGES_WITHOUT_WORDS))
    for scheme in ("dark", "light"):
        browser.set_colour_scheme(scheme)
        background, texts = page.run(_COLOURS, scheme == "dark")
        is_dark = _luminance(background) < 0.5
        expect(f"{name}: follows the {scheme} scheme", [] if is_dark == (scheme == "dark") else [str(background)])
        ratios = {text: ratio for text, *colours in texts if (ratio := _contrast(*colours)) < MIN_CONTRAST}
        expect(f"{name}: has enough contrast in {scheme}", [f"{ratio:.2f}: {text}" for text, ratio in ratios.items()])
        _save(browser, f"{name}-{scheme}.png")
    for width in (NARROW, WIDE):
        browser.resize(width, HEIGHT)
        needed = page.run("return document.documentElement.scrollWidth")
        expect(f"{name}: fits into {width} px", [f"it needs {needed} px"] * (needed > width))
        if width == NARROW:
            _save(browser, f"{name}-narrow.png")


def save_top(page, name, selector):
    """Saves a picture of the page down to the end of an element."""
    bottom = page.run("return document.querySelector(arguments[0]).getBoundingClientRect().bottom + scrollY", selector)
    _save(page.browser, f"{name}.png", max_height=round(bottom) + MARGIN)


def _save(browser, name, **options):
    if _directory is not None:
        with open(f"/proc/self/fd/{_directory}/{name}", "wb") as file:
            file.write(browser.screenshot(**options))


def _luminance(colour):
    """The relative luminance of WCAG 2."""
    red, green, blue = (c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in (c / 255 for c in colour))
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def _contrast(first, second):
    darker, lighter = sorted(map(_luminance, (first, second)))
    return (lighter + 0.05) / (darker + 0.05)
