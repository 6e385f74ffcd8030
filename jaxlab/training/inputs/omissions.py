"""Refuses a new run that would not learn what its rows teach, such as tool calls."""

from jaxlab import config, data
from jaxlab.data.report import FOREIGN_TEMPLATE, OMITTED_MEDIA, OMITTED_PREFIX, Report
from jaxlab.errors import UserError


def check_omissions(options: config.Data, tokens: data.Tokens) -> None:
    """Raises `UserError` with the first row of any corpus that has lost such a part."""
    if options.allow_omissions:
        return
    for corpus in tokens, *(other.tokens for other in tokens.mix):
        if "report" not in corpus.meta:  # as with shards
            continue
        report = Report.from_json(corpus.meta["report"])
        if (where := report.first.get(FOREIGN_TEMPLATE)) is not None:
            raise UserError(
                f"{where}: the prompt already has the chat template of another model, "
                "and would get this model's around it; remove that markup, or pass "
                "--data.allow-omissions to train on it as the user's text"
            )
        for note, where in report.first.items():
            if note.startswith(OMITTED_PREFIX):
                raise UserError(_format_refusal(note, report.notes[note], where))


def _format_refusal(note: str, count: int, where: str) -> str:
    if note == OMITTED_MEDIA:
        cause = "the model reads only text"
        remedy = "remove such rows"
    else:
        cause = "the tokenizer has no chat template that renders them"
        remedy = "pass --data.tokenizer with a chat_template.jinja that does"
    return (
        f"{where}: the run would omit {note.removeprefix(OMITTED_PREFIX)} ({count:,} in"
        f" all), since {cause}; {remedy}, or pass --data.allow-omissions to train"
        " without them"
    )
