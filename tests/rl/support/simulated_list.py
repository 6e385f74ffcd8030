"""A `WebAppEnv` whose page is simulated: a list with a Delete button in each row."""

import json
from types import SimpleNamespace

from jaxlab.rl.envs import WebAppEnv, WebProblem
from jaxlab.rl.envs.elements import CELL_SEPARATOR

NAMES = "rice|beans|sea salt|rye flour|honey|lemons|butter|black pepper".split("|")


class SimulatedList(WebAppEnv):
    """Asks to delete a random row, unless `prepare` has set the next problem."""

    def __init__(self):
        super().__init__("http://localhost:1", self.make_problem, exclusive=False)
        self.items = []
        self.prepared = None

    def prepare(self, items, instruction, after=None, **fields):
        """`after` are the items with which the success check is true."""
        self.items = list(items)
        after = items if after is None else after
        self.prepared = WebProblem(instruction, lambda: self.items == after, **fields)

    def make_problem(self, task, rng):
        if self.prepared:
            return self.prepared
        self.items = rng.sample(NAMES, rng.randint(1, 4))
        name = rng.choice(self.items)
        after = [x for x in self.items if x != name]
        wording = rng.choice(['Delete "{}"', "Remove {} from the list."])
        solution = [("click", "Delete", name)]
        return WebProblem(wording.format(name), lambda: self.items == after, solution)

    def _open_first_page(self):
        pass

    def _require_windows(self):
        return SimpleNamespace(cancel_prompt=lambda: None)

    def _execute(self, action):
        if action.kind == "click":
            del self.items[action.element]

    def _observe(self):
        separator = CELL_SEPARATOR if self.separates_cells else " "
        elements = [
            [i, "button", "Delete", [], "", [], f"{x}{separator}Delete", "", [0] * 4]
            for i, x in enumerate(self.items)
        ]
        text = " ".join(self.items)
        page = dict(elements=elements, text=text, scrolls=[], targets=[], size=[8, 8])
        self._read_page(json.dumps(page))
