// Notes when the page first shows an expected state. It runs inside the page, so no timing includes WebDriver's replies.
// An expectation is {selector, pattern, count}: exactly `count` elements match the selector and have text that matches.
window.benchProbe = {
  unmet(expectations) {
    return expectations.filter(({ selector, pattern, count }) => {
      const text = new RegExp(pattern);
      const found = [...document.querySelectorAll(selector)];
      return found.filter((element) => text.test(element.textContent)).length !== count;
    });
  },

  // Sets `shown` to a promise of the wall clock time, in ms, after the first frame that meets all expectations.
  expect(expectations) {
    this.shown = new Promise((resolve) => {
      const check = () => {
        if (document.readyState === "loading" || this.unmet(expectations).length > 0) return;
        observer.disconnect();
        // Animation callbacks run before layout and paint. A task that one of them queues runs afterwards.
        requestAnimationFrame(() => setTimeout(() => resolve(Date.now())));
      };
      const observer = new MutationObserver(check);
      observer.observe(document, { subtree: true, childList: true, attributes: true, characterData: true });
      if (document.readyState === "loading") document.addEventListener("DOMContentLoaded", check);
    });
  },
};
