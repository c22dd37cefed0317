"""Implements `client.bus.route`, which sends a message to the agents that best match a text.

The client alternates between making a routing decision and calling `send_to_nearest`, until enough
agents have the message or no candidates remain. Agents that cannot receive the message are skipped,
and the reason is recorded.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import math
from collections.abc import Collection
from typing import TYPE_CHECKING

from coordq.base import tracing
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import AgentNotFound, ChannelFull, NoRoute, Refused
from coordq.fleet.agents.directory import OFFLINE
from coordq.fleet.agents.recommend import CLOSED, HALF_OPEN, HALF_OPEN_FACTOR, OPEN
from coordq.fleet.agents.selection import update_directory
from coordq.fleet.bus import publishing, request_reply, topology_check
from coordq.fleet.bus.channel import mailbox
from coordq.fleet.bus.operations import publish_messages
from coordq.fleet.bus.routed_message import RoutedMessage, RoutedSendRequest, RoutedSendResult
from coordq.fleet.topology.access import AccessView

if TYPE_CHECKING:
    from coordq.fleet.bus.publishing import PublishResult
    from coordq.fleet.routing.api import RoutingContext
    from coordq.fleet.routing.model import RouteCandidate, RouteDecision


class RoutedSend:
    """The state of one `client.bus.route` call.

    Args:
        topology: The rules for who may send to whom, or None if this message needs no check.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        request: RoutedSendRequest,
        context: RoutingContext,
        topology: AccessView | None,
    ) -> None:
        self._engine = engine
        self.request = request
        self.among: Collection[str] | None = None
        """The agents and topics to consider in the next routing decision, or None for all."""
        self.result: RoutedSendResult | None = None
        """The final result, or None while sending is still in progress."""
        self._directory = context.directory
        self._breakers = context.breakers
        self._router = context.router
        self._topology = topology
        self._sent: list[RoutedMessage] = []
        self._skipped: dict[str, str] = {}
        self._scores: dict[str, float] = {}
        self._denied: dict[str, Refused] = {}
        self._full: ChannelFull | None = None

    async def send_to_nearest(self, decision: RouteDecision) -> None:
        """Sends the message to the best candidates of a routing decision.

        The outcome is normally stored in `self.result`. However, a decision lists only a limited
        number of candidates. If too few of them can receive the message, `self.among` is set to the
        untried routes instead. The caller must then make another decision among those routes.

        Raises NoRoute, Refused (topology-denied) or ChannelFull if no candidate could receive the
        message.
        """
        await self._load_candidates(decision)
        while len(self._sent) < self.request.top:
            missing = self.request.top - len(self._sent)
            candidates = self._candidates(decision)[:missing]
            stale = self._breakers.stale(candidate.route for candidate in candidates)
            if stale:
                # The cached circuit breaker states of some candidates are out of date. Refresh them
                # and choose again, since a breaker may have opened.
                await self._breakers.ask(stale)
                continue
            if not candidates:
                break
            for candidate in candidates:
                await self._send(candidate, decision)
        if len(self._sent) < self.request.top and self._may_have_more_candidates(decision):
            done = self._done
            self.among = [name for name in self._router.current.routes if name not in done]
            if self.among:
                return
        if not self._sent:
            await self._fall_back(decision)
        # Report only the skipped agents that could have won: those that scored at least as high as
        # a recipient. If the message went to the fallback, report all skipped agents.
        scores = [message.score for message in self._sent if message.score is not None]
        lowest_score = min(scores, default=-math.inf)
        skipped = {
            name: reason
            for name, reason in self._skipped.items()
            if self._scores[name] >= lowest_score
        }
        self.result = RoutedSendResult(
            sent=tuple(self._sent), fallback=not scores, skipped=skipped, decision=decision
        )

    @property
    def _fallback(self) -> str:
        return self.request.fallback or self._router.current.fallback or ""

    @property
    def _done(self) -> set[str]:
        """The agents and topics that have already been sent the message, or were skipped."""
        return {message.to for message in self._sent} | set(self._skipped)

    async def _load_candidates(self, decision: RouteDecision) -> None:
        """Reloads the cached agent list if the decision names an agent that is not in the cache."""
        if any(self._directory.get(candidate.route) is None for candidate in decision.candidates):
            await update_directory(self._engine, self._directory)

    def _threshold(self, candidate: RouteCandidate) -> float:
        return candidate.threshold if self.request.threshold is None else self.request.threshold

    def _is_similar_enough(self, candidate: RouteCandidate) -> bool:
        return candidate.score >= self._threshold(candidate) and not candidate.negated

    def _may_have_more_candidates(self, decision: RouteDecision) -> bool:
        """Returns whether the decision's size limit may have cut off suitable candidates."""
        from coordq.fleet.routing.router import TOP_MAX

        candidates = decision.candidates
        return len(candidates) >= TOP_MAX and self._is_similar_enough(candidates[-1])

    def _candidates(self, decision: RouteDecision) -> list[RouteCandidate]:
        """Returns the candidates that are similar enough and available, best first.

        Unavailable candidates are recorded as skipped.
        """
        done = self._done
        candidates = []
        for candidate in decision.candidates:
            if not self._is_similar_enough(candidate) or candidate.route in done:
                continue
            self._scores[candidate.route] = candidate.score
            why = self._skip_reason(candidate.route)
            if why:
                self._skipped[candidate.route] = why
            else:
                candidates.append(candidate)
        return sorted(candidates, key=self._rank)

    def _rank(self, candidate: RouteCandidate) -> float:
        """Returns the key that sorts the best candidate first."""
        if self._breaker_state(candidate.route) == HALF_OPEN:
            return -candidate.score * HALF_OPEN_FACTOR
        return -candidate.score

    def _breaker_state(self, agent: str) -> str:
        return self._breakers.states.get(agent, CLOSED)

    def _skip_reason(self, route: str) -> str:
        """Returns why an agent or topic cannot receive the message, or "" if it can."""
        agent = self._directory.get(route)
        if agent is None:
            return "" if _is_topic(route) else "no agent of this name is registered"
        if route == self.request.sender:
            return "it is the sender"
        if agent.state == OFFLINE and agent.stand_in is None:
            return "it is offline and has no stand-in"
        if self._breaker_state(route) == OPEN:
            return f"its breaker, agent:{route}, is open"
        if self._topology is not None:
            try:
                topology_check.allowed(self._topology, mailbox(route), self.request.envelope)
            except Refused as error:
                self._denied[route] = error
                return error.message
        return ""

    async def _send(self, candidate: RouteCandidate, decision: RouteDecision) -> None:
        """Sends the message to a candidate, and records it as sent or as skipped."""
        try:
            published = await self._publish(candidate.route)
        except AgentNotFound:
            self._skipped[candidate.route] = "it has no mailbox"
        except ChannelFull as error:
            self._full = error
            self._skipped[candidate.route] = "too many of its messages have not been acknowledged"
        else:
            if not published.receivers and not published.shed:
                self._skipped[candidate.route] = "no group subscribes to this topic"
                return
            reasons = self._reasons(candidate, decision)
            self._sent.append(RoutedMessage(candidate.route, *published, candidate.score, reasons))

    async def _publish(self, to: str) -> PublishResult:
        channel = (
            mailbox(to) if self._directory.get(to) is not None else request_reply.channel_of(to)
        )
        request = self.request
        envelope = request.envelope
        if self._topology is not None:
            envelope = topology_check.allowed(self._topology, channel, envelope)
        with tracing.sending("publish", channel) as add_to_span:
            message = publishing.new_message(self._engine.shards, channel, request.body, envelope)
            add_to_span([message])
            return (await publish_messages(self._engine, [message], request.policy))[0]

    def _reasons(self, candidate: RouteCandidate, decision: RouteDecision) -> tuple[str, ...]:
        """Returns sentences that say why a candidate was chosen."""
        agent = self._directory.get(candidate.route)
        similarity = f'{candidate.score:.2f} similar to "{candidate.phrase}"'
        reasons = [f"{similarity}; at least {self._threshold(candidate):g} is needed"]
        if decision.cached == "similar":
            reasons.append(
                f"the score was cached for a text with similarity {decision.similarity:.2f}"
            )
        if self._breaker_state(candidate.route) == HALF_OPEN:
            reasons.append("its breaker is half open, so its score counts half")
        if agent is not None and agent.state == OFFLINE and agent.stand_in is not None:
            reasons.append(f"it is offline, and {agent.stand_in.by} stands in for it")
        return tuple(reasons)

    async def _fall_back(self, decision: RouteDecision) -> None:
        """Sends the message to the fallback, or raises a routing error if there is no fallback."""
        if not self._fallback:
            raise self._no_route(decision)
        published = await self._publish(self._fallback)
        if not published.receivers and not published.shed:
            raise self._no_route(
                decision, f" Nor does any group subscribe to the fallback, {self._fallback}."
            )
        why = "no similar agent can receive it" if self._skipped else "no agent is similar enough"
        if decision.negated and not self._skipped:
            why = "the text says what is not wanted"
        reasons = (f"{why}, and this is the fallback",)
        self._sent.append(RoutedMessage(self._fallback, *published, None, reasons))

    def _no_route(self, decision: RouteDecision, more: str = "") -> Exception:
        """Returns the error that best explains why nobody got the message."""
        if self._full is not None:
            return self._full
        if self._denied and len(self._denied) == len(self._skipped):
            return next(iter(self._denied.values()))
        nearest = decision.candidates[0] if decision.candidates else None
        if self._skipped:
            name, why = next(iter(self._skipped.items()))
            others = f", and {len(self._skipped) - 1} more" if len(self._skipped) > 1 else ""
            text = f"No agent that is similar enough can receive it: {name}, because {why}{others}."
        elif decision.negated:
            text = "The text says what is not wanted, so no agent gets it. Give a fallback."
        elif nearest is not None:
            text = (
                f"No agent is similar enough: {nearest.route} is nearest with {nearest.score:.2f}. "
                "Give a fallback, lower the threshold, or describe the interests of agents better."
            )
        else:
            text = "No agent has interests, so there is nothing to compare the text with."
        return NoRoute(
            text + more,
            nearest=nearest.route if nearest else None,
            score=decision.score,
            skipped=dict(self._skipped),
        )


def _is_topic(route: str) -> bool:
    return "." in route or route.startswith(request_reply.TOPIC)
