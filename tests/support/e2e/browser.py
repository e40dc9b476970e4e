"""A real Chromium for the tests of the page, and what it complains of."""

import contextlib
import os
import re
import shutil

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.support.paths import ROOT

NAMES = ("chromium", "chromium-browser", "google-chrome")
#: Where the last picture of each test is kept.
PICTURES = ROOT / "build" / "page"
#: Nothing that a browser does for itself over the network.
OPTIONS = ("--disable-gpu", "--disable-background-networking", "--disable-component-update")
#: Each window would render its address bar's pop-ups ahead, which takes a second. The list replaces Playwright's own,
#: so it repeats those features that use the network or delay input.
DISABLED = (
    "WebUIOmniboxPopup", "WebUIOmniboxAimPopup", "WebUIOmniboxFullPopup", "PreloadTopChromeWebUI",
    "SpareRendererForSitePerProcess", "AimEnabled", "AvoidCorsURLLoaderRestartOnRedirect",
    "AvoidUnnecessaryBeforeUnloadCheckSync", "DestroyProfileOnBrowserClose", "HttpsFirstBalancedModeAutoEnable",
    "HttpsUpgrades", "LensOverlay", "MediaRouter", "NetworkTimeServiceQuerying", "OptimizationHints", "PaintHolding",
    "PreconnectToSearch",
)  # fmt: skip
VIEWS = ("Chat", "Models", "Mesh", "Activity", "Connect")
#: Lists what is cut off: elements wider inside than outside, or beyond the window, or hidden by their own height; and
#: text that reaches out of its picture. uPlot's own layers are measured as a whole.
CUT_OFF = """() => [...document.querySelectorAll("html, body, body *")].filter((each) => {
  if (!each.checkVisibility({ opacityProperty: true }) || each.parentElement?.closest(".u-wrap")) return false;
  const [box, style, picture] = [each.getBoundingClientRect(), getComputedStyle(each), each.ownerSVGElement];
  if (picture) {
    const frame = picture.getBoundingClientRect();
    const margins = [box.left - frame.left, frame.right - box.right, box.top - frame.top, frame.bottom - box.bottom];
    return each.tagName === "text" && Math.min(...margins) < 0;
  }
  const clipped = ["hidden", "clip"].includes(style.overflowY) && each.scrollHeight > each.clientHeight + 1;
  return clipped || each.scrollWidth > each.clientWidth + 1 && each.clientWidth > 0
    || box.left < 0 || box.right > innerWidth + 0.5;
}).map((each) => `${each.tagName}.${each.getAttribute("class")}: ${each.textContent.slice(0, 40)}`)"""


@contextlib.contextmanager
def chromium():
    """A headless browser. Skips where none is installed."""
    found = next(filter(None, map(shutil.which, NAMES)), None)
    if found is None:
        pytest.skip(f"THE PAGE IS NOT TESTED: none of {', '.join(NAMES)} is on PATH; `make browser` installs one")
    expect.set_options(timeout=20_000)  # a deadline for a busy machine, in place of five seconds
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=found, args=[*OPTIONS, f"--disable-features={','.join(DISABLED)}"]
        )
        try:
            yield browser
        finally:
            browser.close()


class Tab:
    """A tab with the page of the peer at `address`, which shows the chat."""

    def __init__(self, browser, address, *, width=1280, height=900, **options):
        self.context = browser.new_context(viewport={"width": width, "height": height}, **options)
        self.view = self.context.new_page()
        self.address = address
        self.complaints = []
        self.foreign = []
        #: Set by a test that ends the page's peer. Connections that fail are then no complaint.
        self.is_peer_gone = False
        #: The ids of the jobs whose details the peer did not find.
        self._not_found = set()
        self.view.on("console", self._told)
        self.view.on("pageerror", lambda error: self.complaints.append(str(error)))
        self.view.on("request", self._asked)
        self.view.goto(f"http://{address}/")

    def _told(self, message):
        # Chromium also warns of what took long, as everything may on a busy machine.
        if message.type != "error" or (self.is_peer_gone and "net::ERR_" in message.text):
            return
        # It logs every refused request. A job can end between being listed and being fetched, which the page expects.
        url = message.location["url"]
        if "/page/jobs/" in url and "404" in message.text:
            self._not_found.add(url.rpartition("/")[2])
        else:
            self.complaints.append(f"{message.text} ({url})")

    def _asked(self, request):
        if not request.url.startswith(f"http://{self.address}/"):
            self.foreign.append(request.url)

    def show(self, view, *, unfolded=False):
        """Go to a view by keyboard, and open everything that is folded in it if asked to."""
        link = self.view.get_by_role("navigation").get_by_role("link", name=view)
        link.press("Enter")
        expect(link).to_have_attribute("aria-current", "page")
        if unfolded:
            self.view.locator("details").evaluate_all("(all) => all.forEach((each) => { each.open = true })")

    def cut_off(self):
        return self.view.evaluate(CUT_OFF)

    def text(self, selector):
        return self.view.locator(selector).inner_text()

    def close(self):
        """Nothing went wrong in the browser, and nobody else was asked for anything. A picture of it stays."""
        test = os.environ.get("PYTEST_CURRENT_TEST", "last (teardown)")  # a module's fixture may end outside any test
        name = re.sub(r"\W+", "_", test.rpartition("::")[2].rpartition(" ")[0])
        self.view.screenshot(path=PICTURES / f"{name.strip('_')}.png", full_page=True)
        try:
            if self._not_found:
                self.show("Models")
            for job in self._not_found:  # only a job that has ended may be missing, and the page then drops it
                expect(self.view.locator("article.job", has_text=job)).to_have_count(0)
        finally:
            self.context.close()
        assert (self.complaints, self.foreign) == ([], [])
