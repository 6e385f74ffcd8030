"""A browser that stands in for the user's."""

import contextlib
import os

from jaxlab.rl.envs.web import adapters
from tests.support.waiting import wait_until


@contextlib.contextmanager
def open_browser():
    """Yields Selenium's driver of a headless Chromium."""
    from selenium import webdriver
    from selenium.webdriver.chrome.service import Service

    with adapters.selenium_paths():
        options = webdriver.ChromeOptions()
        options.binary_location = os.environ["MINIWOB_CHROME_BINARY"]
        driver_path = os.environ["MINIWOB_CHROMEDRIVER"]
        os.environ["CHROMIUM_FLAGS"] = "--no-first-run --disable-background-networking"
        for flag in ("headless", "no-sandbox", "disable-gpu", "window-size=1000,1200"):
            options.add_argument(flag)
        driver = webdriver.Chrome(options=options, service=Service(driver_path))
    try:
        yield driver
    finally:
        driver.quit()


class BrowserPage:
    """The dashboard or the recording page; `advance` is called during each wait."""

    def __init__(self, driver, address, advance=lambda: None):
        self.driver = driver
        self.address = address
        self.advance = advance
        driver.get(address)

    def wait(self, condition="true"):
        """Returns a JavaScript expression's value, once it is true on an idle page."""
        from selenium.common.exceptions import JavascriptException

        def evaluate():
            self.advance()
            script = f"return document.body.ariaBusy != 'true' && ({condition})"
            with contextlib.suppress(JavascriptException):  # another page is loading
                return self.driver.execute_script(script)

        return wait_until(evaluate, explain=lambda: self.find("body").text)

    def find(self, selector):
        return self.driver.find_element("css selector", selector)

    def click(self, selector):
        self.find(selector).click()
        self.wait()

    def click_at(self, x, y, count=1):
        """Clicks at a point of the window; `count` 2 completes a double click."""
        for kind in "mousePressed", "mouseReleased":
            event = {
                "type": kind,
                "x": x,
                "y": y,
                "button": "left",
                "clickCount": count,
            }
            self.driver.execute_cdp_cmd("Input.dispatchMouseEvent", event)
        self.wait()

    def locate(self, selector, x=0.5, y=0.5):
        """Returns the window's point at these fractions of an element's size."""
        script = "return arguments[0].getBoundingClientRect().toJSON()"
        box = self.driver.execute_script(script, self.find(selector))
        return box["x"] + x * box["width"], box["y"] + y * box["height"]

    def assert_no_script_errors(self):
        problems = [x["message"] for x in self.driver.get_log("browser")]
        assert not [x for x in problems if "Security" in x or "Uncaught" in x]
