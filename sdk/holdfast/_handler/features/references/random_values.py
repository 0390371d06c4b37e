"""Implements ``ctx.random`` and ``ctx.uuid``, and chooses the indexes of awakeables."""

from __future__ import annotations

from random import Random
from threading import Lock
from uuid import UUID

from holdfast._handler.attempt.core import Core
from holdfast._handler.features.batches import Batch
from holdfast._handler.features.references.named_references import NamedReferences
from holdfast._handler.features.references.task_random import TaskGenerators
from holdfast._handler.features.resets import Reference, References, Resets
from holdfast._handler.journal.draws import CountingRandom, draws_field
from holdfast._handler.runners.loop import current_durable_task
from holdfast._handler.steps.model.issuer import IssueCommand, NewStep

_CREATION = Lock()
"""Guards the creation of the main generator, because steps in several threads may draw the first reference at once."""


class RandomValues:
    """The generators and references of one attempt. Its parts are created on first use."""

    __slots__ = ("_batch", "_core", "_invocation", "_journal", "_main", "_named", "_references", "_tasks", "resets")

    def __init__(self, core: Core, references: References, batch: Batch | None) -> None:
        self._core = core
        self._invocation = core.invocation
        self._journal = core.journal
        self._references = references
        self._batch = batch
        self._named: NamedReferences | None = None
        self._tasks: TaskGenerators | None = None
        self._main: CountingRandom | None = None
        points = core.opening.resets
        self.resets = Resets(core.journal, points, core.invocation.random_seed) if points else None

    def _create_main(self) -> CountingRandom:
        """Return the main task's generator. Once it exists, steps record their draws and references."""
        if self._main is None:
            with _CREATION:
                if self._main is None:
                    self._main = CountingRandom(self._invocation.random_seed, self._journal)
                    self._core.steps.wrap(self._issue_step)
        return self._main

    def _create_tasks(self) -> TaskGenerators:
        if self._tasks is None:
            self._tasks = TaskGenerators(self._journal, self._invocation.random_seed)
        return self._tasks

    def generator(self) -> Random:
        """Return the current task's generator."""
        generator, task_seed = self._create_main(), ""
        task = current_durable_task()
        if task is not None and task.path:
            if task.random is None:
                task.random = self._create_tasks().random(task) or generator
            generator, task_seed = task.random, task.seed or ""
        if self.resets is not None:
            self.resets.renew(generator, task_seed)
        return generator

    def next_uuid(self) -> UUID:
        return self._remember(UUID(int=self.generator().getrandbits(128), version=4))

    def named_uuid(self, name: object, item: int | None) -> UUID:
        """Raises UsageError."""
        if self._named is None:
            self._named = NamedReferences(self._core.opening.name_seed or self._invocation.random_seed, self._batch)
        made = self._named.derive(name, item, 0 if self.resets is None else self.resets.renewal)
        self._create_main()
        self._journal.note_draw()
        return self._remember(made)

    def _remember(self, made: UUID) -> UUID:
        self._invocation.references = self._references
        self._references.setdefault(made.hex.encode(), Reference(self._journal.command_index))
        return made

    def _issue_step(self, issue: IssueCommand, step: NewStep) -> bytes | None:
        """Record in a step's command what the handler has drawn, and which of those references the step gets."""
        journal, task, passed = self._journal, current_durable_task(), step.references
        generators = [each for each in (self._main, None if task is None else task.random) if each is not None]
        if passed:
            step.draws = draws_field(generators, passed, self._references.unused(passed), journal.has_stray_draws)
            step.draws += self._references.give_to_step(passed, journal.position)
        else:
            step.draws = draws_field(generators, (), (), journal.has_stray_draws)
        return issue(step)

    def awakeable_index(self) -> int | None:
        """Return the index for the current task's next awakeable, or None if it takes the journal's next one."""
        task = current_durable_task()
        reset = 0 if self.resets is None else self.resets.renumber_awakeables()
        return None if task is None or not task.path else self._create_tasks().awakeable_index(task, reset)
