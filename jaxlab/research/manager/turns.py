"""Obtains an agent's next response: builds the request, budgets it and retries it."""

import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from jaxlab.research.llm import client, context
from jaxlab.research.llm.retries import Retries
from jaxlab.research.manager.interventions import Inbox
from jaxlab.research.statistics.attempts import fold_attempts
from jaxlab.research.storage.journal import Event, Journal
from jaxlab.research.storage.state import Session, Study
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.tool import Tool
from jaxlab.research.types import AgentSpec, Budget, BudgetSpent, NeedsHuman
from jaxlab.system import logs

if TYPE_CHECKING:
    from pydantic_ai.messages import ModelMessage
    from pydantic_ai.tools import ToolDefinition

logger = logs.get_logger(__name__)

MAX_OUTPUT_USD_FRACTION = 0.25
"""Part of the remaining dollars that one response may reserve. An interrupted request
counts at its reservation, and must not use up the budget."""


@dataclasses.dataclass(frozen=True)
class TurnRequest:
    """The requests for one turn of a session; `send` is the entry point."""

    ws: Workspace
    journal: Journal
    study: Study
    session: Session
    agents: Mapping[str, AgentSpec]
    tools: Mapping[str, Tool]
    backend: client.Backend
    budget: Budget
    inbox: Inbox
    append: Callable[..., Event]

    def send(self, backoff: float) -> client.Turn:
        """Returns the response; raises `Stopped`, or `NeedsHuman` if there is none."""
        if isinstance(self.backend, client.ReplayBackend):  # it needs no prompt
            turn = self.backend.take_turn()
            self._record("request", characters=0)
            return turn
        agent = self.session.agent
        options = self.backend.options
        retries = Retries(options.model, options.attempts, backoff)
        while True:
            fallbacks = set(self.backend.fallbacks)
            try:
                return self._send_once(retries.window_fraction)
            except client.ModelFailure as error:
                failure = error
            self._record(
                "model_error",
                attempt=retries.attempts,
                text=str(failure),
                billable=failure.billable,
                rate_limited=failure.rate_limited,
            )
            if isinstance(failure, client.AccessDenied):
                raise NeedsHuman(str(failure))
            logger.info(f"{agent}: model request failed: {failure}")
            if self.backend.fallbacks != fallbacks:
                continue  # a request in another format is not a retry
            delay = retries.schedule(failure, self._count_seconds_left())
            if failure.rate_limited:
                logger.info(f"{agent}: waiting {delay:.1f} s for the rate limit")
            self.inbox.sleep(delay)

    def _send_once(self, window_fraction: float) -> client.Turn:
        backend = self.backend
        names = (*self.agents[self.session.agent].tools, "finish")
        tools = context.tool_definitions(names, self.tools)
        tokens = int(backend.limits.window * window_fraction)
        output = int(backend.limits.output * window_fraction)
        limits = [tokens, max(output, backend.limits.min_output)]
        window = context.Window(limits[0], self._chars_per_token(), limits[1])
        messages = self._build_messages(tools, window)
        size = context.count_characters(messages, tools)
        self._check_tokens(size)
        max_tokens, reserved_usd = self._reserve_usd(size, window.output_tokens)
        self._record(
            "request",
            characters=size,
            window=limits,
            max_tokens=max_tokens,
            reserved_usd=reserved_usd,
            fallbacks={backend.options.model: sorted(backend.fallbacks)},
        )
        reply = backend.request_turn(messages, tools, self.inbox.poll, max_tokens)
        if backend.options.base_url:
            conversation = self.session.id, frozenset(backend.fallbacks)
            backend.truncation.check(conversation, messages, reply.tokens_in)
        return reply

    def _record(self, kind: str, **data: object) -> None:
        session = self.session
        self.append(session.agent, kind, session=session.id, turn=session.turns, **data)

    def _count_seconds_left(self) -> float | None:
        if self.budget.wall is None:
            return None
        return self.budget.wall - self.study.active_seconds(time.time())

    def _chars_per_token(self) -> float:
        return self.study.chars_per_token or context.DEFAULT_CHARS_PER_TOKEN

    def _check_tokens(self, size: int) -> None:
        usage = self.study.usage
        cap = self.budget.tokens
        ratio = self._chars_per_token()
        projected = usage.tokens_in + usage.tokens_out + int(size / ratio)
        if cap is not None and projected > cap:
            raise BudgetSpent(f"tokens: with the next request {projected} of {cap}")

    def _reserve_usd(self, size: int, output: int) -> tuple[int, float]:
        """Returns an affordable output limit, and the cost at a token per character.

        Raises `BudgetSpent` if even the lowest limit could exceed the cap.
        """
        if (cap := self.budget.usd) is None:
            return output, 0.0
        tokens = int(size / min(self._chars_per_token(), 1.0))
        spent = self.study.usage.usd + sum(self.study.reserved_usd)
        lowest = self.backend.limits.min_output

        def cost(output_tokens: int) -> float:
            return self.backend.max_cost_usd(tokens, output_tokens) or 0.0

        affordable = cost(0) + MAX_OUTPUT_USD_FRACTION * (cap - spent - cost(0))
        while output > lowest and cost(output) > affordable:
            output = max(output // 2, lowest)
        if (total := spent + cost(output)) > cap:
            raise BudgetSpent(
                f"usd: with the next request up to {total:.4g} of {cap:g}"
            )
        return output, cost(output)

    def _build_messages(
        self, tools: Sequence["ToolDefinition"], window: context.Window
    ) -> list["ModelMessage"]:
        session = self.session
        study = self.study
        spec = self.agents[session.agent]
        others = [a for a in self.agents.values() if a.name != spec.name]
        can_delegate = "delegate" in spec.tools
        instructions = context.system_prompt(spec, others if can_delegate else ())
        instructions += context.study_prompt(study.options, study.question)
        tries = fold_attempts(self.journal.events)

        def read_blob(sha: str) -> str:
            return self.ws.read_text(f"blobs/{sha}")

        def render(compaction: context.Compaction) -> list["ModelMessage"]:
            return context.render_compacted(
                session, study, compaction, instructions, read_blob, window, tries
            )

        def size(compaction: context.Compaction) -> int:
            characters = context.count_characters(render(compaction), tools)
            return characters + context.PREFIX_CHARS

        if compaction := context.choose_compaction(session, size, window):
            name = f"agents/{spec.name}/history-{session.id}.json"
            self._record(
                "compact",
                cut=compaction.digest_end,
                offload=sorted(compaction.offload),
                history=self.ws.write_json(
                    name, context.all_references(session, study)
                ),
            )
        return render(context.Compaction(session.digest_end, session.offload))
