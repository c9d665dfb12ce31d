//! Which steps are possible, and the model's face to stateright.

use flotilla_cloud_migration::Record;
use stateright::{Model, Property};

use super::group::bit;
use super::mutation::Mutation;
use super::order::{Order, What, can_still_act};
use super::properties;
use super::world::{Message, Pin, World};
use super::{GROUPS, Migration};

/// One step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Somebody asks for a migration.
    Start,
    /// Somebody cancels one.
    Cancel(u64),
    /// A node claims one.
    Claim(u64),
    /// Its owner crashes.
    Crash(u64),
    /// A client's write enters at a group.
    EnterWrite(usize),
    /// A write is applied, or refused, by a group.
    ApplyWrite(usize),
    /// A group's freeze lapses by itself.
    Lapse(usize, u64),
    /// A node pins a group for a migration.
    TakePin(u64, usize, u64),
    /// A node loses what it had pinned.
    LosePin(u64, usize, u64),
    /// A message arrives.
    Deliver(Message),
}

impl Model for Migration {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::first(self)]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        for group in 0..GROUPS {
            steps.extend([Step::EnterWrite(group), Step::ApplyWrite(group)]);
            if self.lapses {
                steps.extend((1..=world.job_store.freezes).map(|freeze| Step::Lapse(group, freeze)));
            }
        }
        if world.job_store.migrations < self.jobs {
            steps.push(Step::Start);
        }
        for (id, record) in &world.job_store.records {
            self.of_job(*id, record, world, steps);
        }
        steps.extend(world.sent.iter().copied().map(Step::Deliver));
    }

    fn next_state(&self, last: &World, step: Step) -> Option<World> {
        let mut next = self.take(last, &step)?;
        next.note(last);
        let offers = self.offers(&next);
        next.sent.extend(offers);
        if self.mutations.is_empty() {
            let World { job_store, groups, manifests, tidied, .. } = &next;
            let acts = |message: &Message| match *message {
                Message::Order(order) => job_store
                    .records
                    .get(&order.job)
                    .is_some_and(|record| can_still_act(record, job_store, order)),
                Message::Freeze(group, freeze) => groups[group].mark < freeze,
                Message::Thaw(group, freeze) => groups[group].mark < freeze || groups[group].holds(freeze),
                Message::Manifest(job, _) => {
                    !manifests.contains_key(&job)
                        && job_store.records.get(&job).is_some_and(|record| !record.state().is_terminal())
                }
                Message::Tidy(job) => !tidied.contains(&job),
            };
            next.sent = next.sent.iter().filter(|message| acts(message)).copied().collect();
            assert!(next.progress() > last.progress(), "a cycle: {step:?}\n{last:#?}\n{next:#?}");
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl Migration {
    fn of_job(&self, id: u64, record: &Record, world: &World, steps: &mut Vec<Step>) {
        if self.cancels && (!record.state().is_terminal() || self.has_mutation(Mutation::TerminalOverwritten))
        {
            steps.push(Step::Cancel(id));
        }
        steps.extend([Step::Claim(id), Step::Crash(id)]);
        for (group, node) in (0..GROUPS).flat_map(|group| (1..=self.readers).map(move |node| (group, node))) {
            match world.pin(id, group, node) {
                Some(Pin { counter: Some(_), lost: false }) if self.readers > 1 && group == 0 => {
                    steps.push(Step::LosePin(id, group, node));
                }
                Some(Pin { counter: Some(_), .. }) => {}
                _ => steps.push(Step::TakePin(id, group, node)),
            }
        }
    }

    /// The step's effect on what it touches; none if it has none.
    fn take(&self, last: &World, step: &Step) -> Option<World> {
        if let Step::Deliver(message) = *step {
            return self.deliver(last, message);
        }
        let order = |job, what| Order { job, epoch: 0, what };
        let mut next = last.clone();
        match *step {
            Step::Start => next.job_store = self.judge(&last.job_store, order(0, What::Create))?.into(),
            Step::Cancel(job) => {
                next.job_store = self.judge(&last.job_store, order(job, What::Cancel))?.into()
            }
            Step::Claim(job) => {
                (last.job_store.records.get(&job)?.epoch() < self.epochs).then_some(())?;
                next.job_store = self.judge(&last.job_store, order(job, What::Claim))?.into();
                next.crashed.remove(&job);
            }
            Step::Crash(job) => {
                // The last owner of the bounds lives on, so that somebody finishes.
                let epoch = last.job_store.records.get(&job)?.epoch();
                ((1..self.epochs).contains(&epoch) && next.crashed.insert(job)).then_some(())?;
            }
            Step::EnterWrite(group) => next.groups[group] = self.enter_write(&last.groups[group])?,
            Step::ApplyWrite(group) => next.groups[group] = self.apply_write(&last.groups[group])?,
            Step::Lapse(group, freeze) => {
                last.groups[group].holds(freeze).then_some(())?;
                return self.thawed(last, group, freeze);
            }
            Step::TakePin(job, group, node) => {
                let record = last.job_store.records.get(&job)?;
                self.may_pin(last, record, group, node).then_some(())?;
                next.take_pin(record, group, node);
            }
            Step::LosePin(job, group, node) => {
                next.pins.insert((job, group, node), Pin { counter: None, lost: true });
            }
            Step::Deliver(_) => return None,
        }
        Some(next)
    }

    fn deliver(&self, last: &World, message: Message) -> Option<World> {
        if let Message::Order(order) = message {
            let epoch = last.job_store.records.get(&order.job)?.epoch();
            let mut next = World { job_store: self.judge(&last.job_store, order)?.into(), ..last.clone() };
            next.witness.stale_write |= order.what.is_owners() && order.epoch != epoch;
            return Some(next);
        }
        let mut next = last.clone();
        match message {
            Message::Order(_) => return None,
            Message::Freeze(group, freeze) => {
                next.groups[group] = self.freeze(&last.groups[group], freeze)?;
            }
            Message::Thaw(group, freeze) => return self.thawed(last, group, freeze),
            Message::Tidy(job) => {
                next.tidied.insert(job).then_some(())?;
                if !self.has_mutation(Mutation::ManifestStays) {
                    next.manifests.remove(&job);
                }
            }
            Message::Manifest(job, counters) => {
                (!last.job_store.records.get(&job)?.state().is_terminal()).then_some(())?;
                next.manifests.insert(job, counters).is_none().then_some(())?;
            }
        }
        Some(next)
    }

    fn thawed(&self, last: &World, group: usize, freeze: u64) -> Option<World> {
        let mut next = last.clone();
        next.groups[group] = self.thaw(&last.groups[group], freeze)?;
        next.witness.thawed[group] |= bit(freeze);
        next.witness.foreign_thaw |= last.groups[group].held & !next.groups[group].held & !bit(freeze) != 0;
        Some(next)
    }

    /// Whether the step is taken, in the end, by somebody who goes on trying: a message that a living owner or a node would
    /// send again, a pin, a claim of what nobody owns, the end of a dead owner's lease.
    fn is_retried(&self, world: &World, step: &Step, offers: &[Message]) -> bool {
        match *step {
            Step::Claim(_) | Step::TakePin(..) => true,
            Step::Deliver(Message::Order(Order { job, what: What::Release, .. })) => {
                world.crashed.contains(&job)
            }
            Step::Deliver(message) => offers.contains(&message),
            _ => false,
        }
    }

    /// Whether something goes on.
    pub(super) fn can_go_on(&self, world: &World) -> bool {
        let offers = self.offers(world);
        let mut steps = Vec::new();
        self.actions(world, &mut steps);
        let mut retried = steps.into_iter().filter(|step| self.is_retried(world, step, &offers));
        retried.any(|step| self.take(world, &step).is_some())
    }
}
