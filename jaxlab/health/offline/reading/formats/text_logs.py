"""Reads the rows in the lines that trainers print.

The known layouts are those of nanoGPT and its descendants, llm.c, MaxText, Megatron,
NeMo, torchtitan, LitGPT, fairseq, timm, Swin, torchvision, PyTorch's examples,
mmengine, detectron2 and MXNet, and the progress bars of tqdm, Keras and Ultralytics. A
log must keep one layout throughout. A loss on a line of its own belongs to the step
before it.
"""

import itertools
import re
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from jaxlab.errors import ConfigError, UserError
from jaxlab.health.offline.reading.columns import (
    Columns,
    Role,
    check_header,
    choose_columns,
    explain_missing_times,
    find_role,
    is_in_ms,
    normalize_name,
)
from jaxlab.health.offline.reading.formats import text_fields
from jaxlab.health.offline.reading.formats.cells import RowParser
from jaxlab.health.offline.reading.formats.lines import (
    Cells,
    Lines,
    TextFile,
    compute,
    match_cells,
)
from jaxlab.health.offline.reading.formats.rank_bars import keep_one_bar
from jaxlab.health.offline.reading.formats.shapes import ShapedLines, find_shapes
from jaxlab.health.offline.reading.formats.text_fields import (
    BAR,
    EPOCH_TIME,
    KERAS,
    Field,
    Layout,
)
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows, Source

SAMPLE_RUNS = 20  # of consecutive lines, from which the layout is chosen
RUN_LINES = 20
SAMPLE_WIDTH = 1000  # characters of each line
CLOCK_RISES = 0.9  # of the gaps; a clock falls only at restarts, a duration in half
_SECONDS_BY_UNIT = {"^ms": 1e-3, "^us": 1e-6, "^m($|in)": 60.0, "^h": 3600.0}
_KERAS_EPOCH = Field("epoch", "Epoch", r"^Epoch (?P<value>\d+)/\d+")
_LONE_LOSS = Field(
    "loss",
    "loss",
    r"""(?:^\s*|[{,|]\s*|- )["']?[Ll]oss["']?\s*[:=]\s*"""
    r"""["']?(?P<value>-?(?:\d+(?:\.\d*)?(?:[eE][-+]?\d+)?|(?i:nan|inf)))""",
)
"""A loss on a line of its own, as transformers prints it between progress bars."""
_LONE_TRAIN_LOSS = _LONE_LOSS._replace(
    regex=_LONE_LOSS.regex.replace("[Ll]oss", "[Tt]rain(?:ing)?[ _/][Ll]oss")
)
_NO_STEP = "without a training step"


def find_layout(file: TextFile, ledger: Ledger) -> Layout:
    """Returns the fields of a log's training lines; none if no steps have times."""
    # Lines with a loss are sampled apart, since other output may far outnumber them.
    sample = _sample_lines(file, text_fields.MAY_HAVE_STEP, r"(?i)loss.*\d")
    values = text_fields.find_fields(sample)
    layout = text_fields.choose_layout(sample, values)
    duration = layout.get("seconds")
    if duration and (rival := text_fields.find_rival(duration, values)):
        ledger.note(
            f"both {duration.label} and {rival.label} may be the step time; "
            f"pass --pattern to read {rival.label} instead"
        )
    return layout


def list_fields(file: TextFile) -> list[str]:
    """Returns the names of the known values in a log, for an error message."""
    sample = _sample_lines(file, r"\d")
    values = text_fields.find_fields(sample)
    return [*dict.fromkeys(field.label for field, x in values.items() if len(x) > 1)]


def _sample_lines(file: TextFile, *regexes: str) -> list[str]:
    """Returns runs of the lines that match each expression, from all over the file.

    A log may start with megabytes of other output, such as source code.
    """
    runs: dict[str, list[Lines]] = {regex: [] for regex in regexes}
    for block in file.read_blocks(sparse=True):
        for regex in regexes:
            lines = block.select(block.match(regex))
            spacing = max(len(lines.numbers) // SAMPLE_RUNS, RUN_LINES)
            for start in range(0, len(lines.numbers), spacing):
                at = np.arange(start, min(start + RUN_LINES, len(lines.numbers)))
                runs[regex].append(Lines(lines.text.take(at), lines.numbers[at]))
    sample = {}
    for candidates in runs.values():
        for run in candidates[:: max(len(candidates) // SAMPLE_RUNS, 1)]:
            sample.update(zip(run.numbers, run.text.to_pylist(), strict=True))
    return [sample[number][:SAMPLE_WIDTH] for number in sorted(sample)]


class _LooseField:
    """Collects the values of a field that has lines of its own."""

    def __init__(self, role: Role, field: Field, ledger: Ledger) -> None:
        self._layout: Layout = {role: field}
        self._columns: Columns = {role: field.column}
        self._parser = RowParser(self._columns, ledger, decimal=".")

    def add(self, lines: ShapedLines) -> None:
        """Parses lines that have the field."""
        if len(lines.numbers):
            self._parser.add(_extract_cells(lines, self._layout), lines.numbers)

    def finish(self, file: TextFile) -> Rows:
        """Returns a row for each value."""
        return self._parser.finish(Source(self._columns, file.line_count))


def read_text_log(file: TextFile, layout: Layout, ledger: Ledger) -> Rows:
    """Returns the rows of the lines that have a layout's fields."""
    counter = layout.get("step") or layout["epoch"]
    evaluation = text_fields.make_evaluation_regex(counter)
    is_keras = counter == KERAS
    loose: Layout = {"epoch": _KERAS_EPOCH} if is_keras else {}
    if "loss" not in layout:
        loose["loss"] = _choose_lone_loss(file)
    columns: Columns = {role: field.column for role, field in layout.items()}
    totals: Columns = {"total": "total"} if "step" in layout else {}
    parser = RowParser({**columns, **totals}, ledger, decimal=".")
    loose_fields = {role: _LooseField(role, x, ledger) for role, x in loose.items()}
    epoch_times = _LooseField("either", EPOCH_TIME, ledger)
    for block in map(find_shapes, file.read_blocks()):
        is_loose = np.zeros(len(block.numbers), bool)
        for role, field in loose.items():
            has_field = block.match(field.regex)
            loose_fields[role].add(block.select(has_field))
            is_loose |= has_field
        has_step = block.match(counter.regex)
        if counter == BAR:
            has_step &= block.match(text_fields.TRAINING_BAR)
        states_time = block.match(EPOCH_TIME.regex)
        if EPOCH_TIME in layout.values():
            has_step &= states_time
        epoch_times.add(block.select(states_time & ~has_step))
        ledger.skip(_NO_STEP, block.numbers[~has_step & ~is_loose])
        block = block.select(has_step)
        is_evaluation = block.match(evaluation)
        ledger.skip("of evaluations", block.numbers[is_evaluation])
        block = block.select(~is_evaluation)
        parser.add(_extract_cells(block, layout), block.numbers)

    rows = parser.finish(_describe_text(layout, epoch_times.finish(file)))
    if is_keras:
        rows = _keep_keras_epochs(rows, ledger)
        rows = _attach_epochs(rows, loose_fields["epoch"].finish(file))
    elif counter == BAR and "epoch" not in layout:
        rows = _keep_longest_bar(rows, ledger)
    if counter == BAR:
        rows = keep_one_bar(rows, ledger)
    if "loss" in loose:
        rows = _attach_losses(rows, loose_fields["loss"].finish(file))
    labels = [field.label for field in layout.values()]
    ledger.note(f"read from each line: {', '.join(labels)}")
    return rows


def _describe_text(layout: Layout, epoch_times: Rows) -> Source:
    assert epoch_times.either is not None
    duration = layout.get("seconds") or layout.get("either")
    meaning = duration.meaning if duration else None
    return Source(
        _name_in_seconds(layout),
        epoch_times.source.line_count,
        is_text=True,
        meaning="mean" if "rate" in layout else meaning,
        assumed=text_fields.assume_meaning(layout),
        epoch_seconds=_find_epoch_seconds(epoch_times.either),
    )


def _find_epoch_seconds(stated: np.ndarray) -> float | None:
    """Returns the median of the epoch times that a log states.

    The result is None if there are fewer than two values. It is also None if the values
    keep rising, since they may then be the total time so far.
    """
    is_rising = len(stated) > 2 and np.mean(np.diff(stated) > 0) > CLOCK_RISES
    return None if is_rising or len(stated) < 2 else float(np.median(stated))


def _choose_lone_loss(file: TextFile) -> Field:
    """Returns the field for a loss that is printed on a line of its own.

    Such a line may be labeled "loss" or "train loss", and the more frequent label wins.
    The rarer label may belong to the mean loss of a whole run.
    """
    sample = "\n".join(_sample_lines(file, r"[Ll]oss"))
    fields = (_LONE_LOSS, _LONE_TRAIN_LOSS)
    return max(fields, key=lambda x: len(re.findall(x.regex, sample, re.MULTILINE)))


def _name_in_seconds(layout: Layout) -> Columns:
    """Returns each field's name for notes; `_extract_cells` has applied its unit."""
    return {role: re.sub(r"\bms\b", "msec", x.label) for role, x in layout.items()}


def _extract_cells(lines: ShapedLines, layout: Layout) -> dict[Role, Cells]:
    """Returns each field's values, null where a line lacks it; times in seconds."""
    import pyarrow as pa

    cells: dict[Role, Cells] = {}
    for role, field in layout.items():
        parts = lines.extract(field.regex)
        cells[role] = parts["value"]
        if role == "step":
            cells["total"] = parts.get("total", pa.nulls(len(lines.numbers), "string"))
        if "unit" in parts:
            cells[role] = _apply_units(parts["value"], parts["unit"], field.column)
    return cells


def _apply_units(values: Cells, units: Cells, column: str) -> Cells:
    """Converts times into seconds, by their own unit or that in the column's name."""
    import pyarrow as pa

    kinds = units.fill_null("").dictionary_encode()
    default = "ms" if is_in_ms(column) else "s"
    factors = [_find_factor(unit or default) for unit in kinds.dictionary.to_pylist()]
    factor = np.array(factors)[kinds.indices.to_numpy()]
    try:
        return compute("multiply", values.cast("float64"), factor)
    except ValueError:
        values = compute("replace_substring_regex", values, r",(\d\d\d\b)", r"\1")
    is_number = match_cells(values, r"^[\d.eE+-]+$")
    numbers = compute("if_else", is_number, values, None).cast("float64")
    seconds = compute("multiply", numbers, factor).cast("string")
    # Spans such as 1:02:03 carry their own units. `elapsed` may omit the hours.
    spans = compute("replace_substring_regex", values, r"^(\d+:\d\d(\.\d+)?)$", r"0:\1")
    return compute("if_else", pa.array(is_number), seconds, spans)


def _find_factor(unit: str) -> float:
    factors = (x for regex, x in _SECONDS_BY_UNIT.items() if re.match(regex, unit))
    return next(factors, 1.0)


def _keep_longest_bar(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps the rows of the progress bar that ran longest."""
    if not len(rows):
        return rows
    assert rows.total is not None and rows.either is not None
    totals = np.nan_to_num(rows.total)
    total = totals[np.nan_to_num(rows.either).argmax()]
    remedy = "; pass --pattern to read another" if np.ptp(totals) else ""
    ledger.note(f"the progress bar that ran longest is taken for training{remedy}")
    return _keep_bar(rows, total, ledger)


def _keep_keras_epochs(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps each epoch's last bar, whose time per step is the mean of the epoch."""
    assert rows.total is not None
    rows = rows.drop(rows.step < rows.total, "within an epoch", ledger)
    rows = _refine_keras_times(rows)
    if not len(rows):
        return rows
    assert rows.total is not None
    totals, counts = np.unique(rows.total, return_counts=True)
    most_frequent = totals[np.lexsort((totals, counts))[-1]]
    return _keep_bar(rows, float(most_frequent), ledger)


def _keep_bar(rows: Rows, total: float, ledger: Ledger) -> Rows:
    """Drops the progress bars of other work, which have other totals; 0 means none."""
    assert rows.total is not None
    is_other = np.nan_to_num(rows.total) != total
    rows = rows.drop(is_other, "of other progress bars", ledger)
    return rows if total else replace(rows, total=None)


def _refine_keras_times(rows: Rows) -> Rows:
    """Computes the step time from the epoch's time, where that is more precise.

    Keras prints both an epoch's whole seconds (`rows.either`) and a rounded time per
    step (`rows.seconds`). For example, "1400s 1s/step" with 1000 steps gives 1.4 s a
    step.
    """
    assert rows.seconds is not None and rows.either is not None
    assert rows.total is not None
    rounding = 1e3 ** np.floor(np.log10(rows.seconds.clip(1e-6)) / 3)  # s, ms or us
    is_finer = (rounding * rows.total > 1) & (rows.seconds > 0)
    # A bar that still shows the time left, 0s, gets no time, and yields to the next.
    epoch_seconds = np.where(rows.either > 0, rows.either, np.nan)
    finer = epoch_seconds / rows.total.clip(1)
    return replace(rows, seconds=np.where(is_finer, finer, rows.seconds), either=None)


def _attach_epochs(rows: Rows, headings: Rows) -> Rows:
    """Gives each heading's epoch to the rows after it."""
    if not len(headings):
        return rows
    assert headings.epoch is not None
    # A log may begin after the heading of its first epoch.
    epochs = np.append(max(headings.epoch[0] - 1, 1), headings.epoch)
    return replace(rows, epoch=epochs[np.searchsorted(headings.line, rows.line)])


def _attach_losses(rows: Rows, lone: Rows) -> Rows:
    """Gives each loss on a line of its own to the row before it."""
    if not len(lone):
        return rows
    assert lone.loss is not None
    before = np.searchsorted(rows.line, lone.line, "right") - 1
    losses = lone.loss[before >= 0]
    before = before[before >= 0]
    by_row = np.full(len(rows), np.nan)
    by_row[before] = losses
    by_row[before[np.isinf(losses)]] = np.inf  # several may share a row
    source = rows.source._replace(lone_losses=len(losses))
    return replace(rows, source=source, loss=by_row)


def read_with_pattern(file: TextFile, pattern: str, ledger: Ledger) -> Rows:
    """Returns the rows of the lines that match a regular expression.

    The groups of `pattern` are named like the columns of a table.

    Raises:
        UserError: the pattern is invalid, matches no line, or gives no step times.
    """
    import pyarrow as pa

    regex = _compile_pattern(pattern)
    groups = {normalize_name(name): i for name, i in regex.groupindex.items()}
    sample = _sample_matches(file, regex)
    if not sample:
        raise UserError(f"no line of {ledger.name} matches --pattern '{pattern}'")
    values = text_fields.find_fields(sample)
    layout = text_fields.complete_layout({}, values, list(range(len(sample))))
    extras = _select_extras(layout, [*groups])
    names = [*groups, *(field.column for field in extras.values())]
    columns = choose_columns(names)
    if not columns:
        raise explain_missing_times(ledger.name, names)
    check_header([*groups], columns, ledger)
    parser = RowParser(columns, ledger)
    for block in file.read_blocks():
        matches = _search_lines(block, regex)
        is_match = np.array([match is not None for match in matches], bool)
        ledger.skip("not matching --pattern", block.numbers[~is_match])
        block = block.select(is_match)
        cells = _extract_cells(find_shapes(block), extras)
        for role, name in columns.items():
            if index := groups.get(name):
                values = [match[index] or None for match in matches if match]
                cells[role] = pa.array(values, "string")
        parser.add(cells, block.numbers)
    source = Source(
        {**columns, **_name_in_seconds(extras)},
        file.line_count,
        is_text=True,
        meaning=text_fields.find_meaning(sample),
        assumed=text_fields.assume_meaning(layout),
    )
    return parser.finish(source)


def _compile_pattern(pattern: str) -> re.Pattern:
    try:
        regex = re.compile(pattern)
    except re.error as error:
        raise ConfigError(f"--pattern is no regular expression: {error}") from None
    roles = (find_role(normalize_name(name)) for name in regex.groupindex)
    if not any(role and role[0] in ("step", "epoch") for role in roles):
        raise ConfigError(
            r"--pattern needs a group for the step: (?P<step>\d+), or for the epoch"
        )
    return regex


def _search_lines(block: Lines, regex: re.Pattern) -> list[re.Match | None]:
    return list(map(regex.search, block.join().decode().split("\n")[:-1]))


def _sample_matches(file: TextFile, regex: re.Pattern) -> list[str]:
    def iterate_matches() -> Iterator[str]:
        for block in file.read_blocks():
            for match in filter(None, _search_lines(block, regex)):
                yield match.string[:SAMPLE_WIDTH]

    return list(itertools.islice(iterate_matches(), SAMPLE_RUNS * RUN_LINES))


def _select_extras(layout: Layout, groups: list[str]) -> Layout:
    """Returns the automatically found fields that complete the user's pattern.

    `layout` has the fields that were found in the matching lines, and `groups` the
    names of the pattern's groups. A field such as the loss or the epoch is kept if no
    group has its role. The clock is kept only if the pattern has no group for a time or
    a rate.
    """
    roles = {role[0] for name in groups if (role := find_role(name))}
    wanted = {"loss", "epoch", "input", "rank", "nans"} - roles
    if not roles & {"seconds", "either", "clock", "rate"}:
        wanted.add("clock")
    return {role: field for role, field in layout.items() if role in wanted}
