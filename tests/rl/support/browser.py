"""A browser that stands in for the user's."""

import contextlib
import os

from jaxlab.rl.envs.web import adapters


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
