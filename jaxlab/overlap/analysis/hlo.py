"""Parses compiled HLO text: instructions, shapes, source stacks and trip counts."""

import re
from typing import NamedTuple


class Instruction(NamedTuple):
    """One HLO instruction: `name = shape op(arguments), attributes`."""

    name: str
    shape: str
    op: str
    arguments: str
    attributes: str

    @property
    def operands(self) -> list[str]:
        """The names of its operands."""
        text = re.sub(r"/\*.*?\*/", "", self.arguments)
        return re.findall(r"([A-Za-z_][\w.-]*)(?=\s*(?:,|$))", text)

    @property
    def called(self) -> list[str]:
        """The names of the computations that it calls, except a loop's condition."""
        names = _ONE_CALLED.findall(self.attributes)
        for group in _MANY_CALLED.findall(self.attributes):
            names += re.findall(r"[\w.-]+", group)
        return names

    @property
    def condition(self) -> str | None:
        """The name of a while loop's condition."""
        match = re.search(r"\bcondition=%?([\w.-]+)", self.attributes)
        return match[1] if match else None

    @property
    def stack_frame_id(self) -> int | None:
        """Its key in `parse_stacks`, if it has source information."""
        match = re.search(r"stack_frame_id=(\d+)", self.attributes)
        return int(match[1]) if match else None


_ONE_CALLED = re.compile(
    r"\b(?:calls|to_apply|body|true_computation|false_computation)=%?([\w.-]+)"
)
_MANY_CALLED = re.compile(
    r"\b(?:calls|called_computations|branch_computations)=\{([^}]*)\}"
)

Computation = dict[str, Instruction]
"""Instructions by name, in order. The last one is the root."""


class Module(NamedTuple):
    """A parsed HLO module."""

    computations: dict[str, Computation]
    entry: str
    devices: int

    def called(self, instruction: Instruction) -> list[Computation]:
        """Returns the computations that an instruction calls."""
        names = instruction.called
        return [self.computations[n] for n in names if n in self.computations]

    def walk(self, instruction: Instruction) -> list[tuple[Computation, Instruction]]:
        """Returns all transitively called instructions, each with its computation."""
        nested = []
        for body in self.called(instruction):
            for inner in body.values():
                nested += [(body, inner), *self.walk(inner)]
        return nested


_LINE = re.compile(r"^\s+(?:ROOT )?%?([\w.-]+) = (.*)$")
_WITHOUT_NESTING = re.compile(r"([^( ]\S*) ([\w-]+)\(([^()]*)\)(.*)")
_HEAD = re.compile(r"^(ENTRY )?%?([\w.-]+) \(.*\{\s*$")


def parse(text: str) -> Module:
    """Parses the output of `compiled.as_text()`."""
    computations: dict[str, Computation] = {}
    entry = ""
    body = {}
    for line in text.splitlines():
        if head := _HEAD.match(line):
            body = computations[head[2]] = {}
            entry = head[2] if head[1] else entry
        elif match := _LINE.match(line):
            body[match[1]] = parse_instruction(match[1], match[2])
    devices = 1
    for name in ("num_partitions", "replica_count"):
        count = re.search(rf"\b{name}=(\d+)", text.partition("\n")[0])
        devices *= int(count[1]) if count else 1
    return Module(computations, entry, devices)


def parse_instruction(name: str, rest: str) -> Instruction:
    """Parses the text after `name = `."""
    if simple := _WITHOUT_NESTING.match(rest):  # a faster way, for most of them
        return Instruction(name, *simple.groups())
    shape, rest = _split_parens(rest) if rest.startswith("(") else rest.split(" ", 1)
    op, _, _ = rest.strip().partition("(")
    arguments, attributes = _split_parens(rest.strip()[len(op) :])
    return Instruction(name, shape, op, arguments[1:-1], attributes)


def _split_parens(text: str) -> tuple[str, str]:
    """Splits after the first balanced pair of parentheses."""
    depth = 0
    for match in re.finditer(r"[()]", text):
        depth += 1 if match[0] == "(" else -1
        if depth == 0:
            return text[: match.end()], text[match.end() :]
    return text, ""


_ARRAY = re.compile(r"\b(pred|token|[a-z]+(\d+)\w*)\[([\d,]*)\]")


def array_bytes(shape: str) -> list[int]:
    """Returns the size in bytes of each array in a possibly nested tuple shape."""
    nbytes = []
    for kind, bits, dims in _ARRAY.findall(shape):
        total_bits = 0 if kind == "token" else int(bits or 8)
        for n in dims.split(","):
            total_bits *= int(n) if n else 1
        nbytes.append((total_bits + 7) // 8)
    return nbytes


def dimensions(shape: str) -> list[int]:
    """Returns the dimensions of the first array in a shape."""
    match = _ARRAY.search(shape)
    return [int(n) for n in match[3].split(",") if n] if match else []


Stacks = dict[int, list[tuple[str, str]]]
"""(function, file:line) frames, innermost first, by stack frame ID."""


def parse_stacks(text: str, full_paths: bool = False) -> Stacks:
    """Parses the source stack tables at the top of an HLO module."""

    def table(title: str) -> dict[int, str]:
        match = re.search(rf"^{title}\n((?:\d+ .*\n)*)", text, re.M)
        rows = match[1].splitlines() if match else []
        return {int(n): rest for n, _, rest in (row.partition(" ") for row in rows)}

    def records(title: str) -> dict[int, dict[str, int]]:
        return {
            n: {k: int(v) for k, v in re.findall(r"(\w+)=(\d+)", row)}
            for n, row in table(title).items()
        }

    files = table("FileNames")
    functions = table("FunctionNames")
    locations = records("FileLocations")
    frames = records("StackFrames")

    def stack(n: int) -> list[tuple[str, str]]:
        callers = []
        while n in frames:
            location = locations[frames[n]["file_location_id"]]
            file = files[location["file_name_id"]].strip('"')
            if not full_paths:
                file = file.rsplit("/", 1)[-1]
            function = functions[location["function_name_id"]].strip('"')
            callers.append((function.rsplit(">.", 1)[-1], f"{file}:{location['line']}"))
            n = frames[n]["parent_frame_id"] - 1  # XLA prints the ID plus one
        return callers

    return {n: stack(n) for n in frames}


def source_functions(name: str, instructions: Computation, stacks: Stacks) -> list[str]:
    """Returns the functions of the nearest operands that have source information."""
    functions = []
    seen = set()
    todo = [name]
    while todo:
        instruction = instructions.get(todo.pop())
        if instruction is None or instruction.name in seen:
            continue
        seen.add(instruction.name)
        if stack := stacks.get(instruction.stack_frame_id or 0):
            functions.append(stack[0][0])
        else:
            todo += instruction.operands
    return functions


class Scope(NamedTuple):
    """A computation and, if it is a loop body, that loop and its scope."""

    body: Computation
    loop: Instruction | None = None
    outer: Scope | None = None


def trip_count(module: Module, loop: Instruction, scope: Scope) -> int | None:
    """Returns a while loop's trip count, or None if it cannot be determined."""
    known = re.search(r'"known_trip_count":\{"n":"?(\d+)', loop.attributes)
    if known:
        return int(known[1])
    bodies = module.called(loop)
    if loop.condition not in module.computations or not bodies:
        return None
    condition = module.computations[loop.condition or ""]
    root, operands = _unfuse(module, condition, condition[next(reversed(condition))])
    if root.op != "compare" or "direction=LT" not in root.attributes:
        return None
    counter, limit = operands
    counter_index = _tuple_index(counter)
    end = _constant_value(Scope(condition, loop, scope), limit)
    if counter_index is None or end is None:
        return None
    inside = Scope(bodies[0], loop, scope)
    start = _constant_value(scope, _initial_carry(scope, loop, counter_index))
    step = _counter_step(module, inside, counter_index)
    return None if start is None or not step else max(0, -(-(end - start) // step))


def _unfuse(
    module: Module, body: Computation, instruction: Instruction
) -> tuple[Instruction, list[Instruction | None]]:
    """Returns an instruction and its operands' producers; for a fusion, its root's."""
    operands = [_producer(body, name) for name in instruction.operands]
    if instruction.op != "fusion":
        return instruction, operands
    (fused,) = module.called(instruction)
    root = fused[next(reversed(fused))]
    inner = (_producer(fused, name) for name in root.operands)
    return root, [
        operands[int(x.arguments)] if x is not None and x.op == "parameter" else x
        for x in inner
    ]


def _producer(body: Computation, name: str) -> Instruction | None:
    """Returns the producer of a value, looking through copies and casts."""
    producer = body.get(name)
    while producer is not None and producer.op in ("copy", "bitcast", "convert"):
        producer = body.get(producer.operands[0])
    return producer


def _tuple_index(instruction: Instruction | None) -> int | None:
    """Returns the index of a get-tuple-element; None for other instructions."""
    if instruction is None or instruction.op != "get-tuple-element":
        return None
    match = re.search(r"\bindex=(\d+)", instruction.attributes)
    return int(match[1]) if match else None


def _initial_carry(scope: Scope, loop: Instruction, index: int) -> Instruction | None:
    """Returns the initial value of one element of a loop's carry."""
    first = _producer(scope.body, loop.operands[0])
    if first is None or first.op != "tuple":
        return None
    return _producer(scope.body, first.operands[index])


def _next_carry(scope: Scope, index: int) -> Instruction | None:
    """Returns the next value of one element of a loop's carry."""
    last = scope.body[next(reversed(scope.body))]
    if last.op != "tuple":
        return None
    return _producer(scope.body, last.operands[index])


def _constant_value(scope: Scope, instruction: Instruction | None) -> int | None:
    """Returns the value of an integer constant, possibly from an outer scope."""
    if instruction is None:
        return None
    if instruction.op == "constant":
        text = instruction.arguments.strip()
        return int(text) if re.fullmatch(r"-?\d+", text) else None
    index = _tuple_index(instruction)
    if index is None or scope.loop is None or scope.outer is None:
        return None
    return _constant_value(scope.outer, _initial_carry(scope.outer, scope.loop, index))


def _counter_step(module: Module, scope: Scope, index: int) -> int | None:
    """Returns the increment of a loop's counter."""
    update = _next_carry(scope, index)
    if update is None:
        return None
    update, values = _unfuse(module, scope.body, update)
    if update.op != "add":
        return None
    steps = [v for v in values if _tuple_index(v) != index]
    return _constant_value(scope, steps[0]) if len(steps) == 1 else None
