use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::Mutant;

const EPOCH: u64 = 5;
const PASS_ON: Event = Event::PassOn { epoch: EPOCH };
const FORCED: Event = Event::HandOver(Request::Forced);

fn open(lease: Option<u64>, seen: u64, standing: Standing) -> Event {
    Event::Open {
        epoch: EPOCH,
        lease,
        seen,
        standing,
    }
}

fn look(state: &RoleState, lease: Option<u64>, seen: u64) -> Event {
    let turn = state.turn();
    Event::Look { turn, lease, seen }
}

fn fenced(epoch: u64) -> Event {
    let patience = Duration::from_secs(1);
    Event::Fenced { epoch, patience }
}

fn revoked(state: &RoleState, old_writer_count: u32) -> Event {
    Event::Revoked {
        turn: state.turn(),
        old_writer_count,
    }
}

/// Outside a handoff, the ticket is that of one which is over.
fn stepped(state: &RoleState, outcome: Outcome) -> Event {
    let over = Ticket {
        epoch: EPOCH,
        handoff_no: 0,
        step: Step::Closing,
    };
    Event::Stepped(state.ticket().unwrap_or(over), outcome)
}

fn transferred(is_done: bool) -> Event {
    let epoch = EPOCH;
    Event::Transferred { epoch, is_done }
}

type Make = fn(&RoleState) -> Event;

const EVENTS: [(&str, Make); 26] = [
    ("accept", |_| Event::Accept),
    ("open", |_| open(Some(EPOCH), EPOCH, Standing::Known)),
    ("found", |_| open(Some(EPOCH), EPOCH, Standing::Founding)),
    ("open-lapsed", |_| open(None, EPOCH, Standing::Known)),
    ("open-fenced", |_| open(Some(EPOCH), 6, Standing::Known)),
    ("granted", |state| Event::Granted(state.turn())),
    ("abandon", |_| Event::Abandon),
    ("look", |state| look(state, Some(EPOCH), EPOCH)),
    ("lapse", |state| look(state, None, EPOCH)),
    ("newer", |state| look(state, Some(EPOCH), 6)),
    ("fence", |_| fenced(6)),
    ("own-fence", |_| fenced(EPOCH)),
    ("revoked", |state| revoked(state, 0)),
    ("writers", |state| revoked(state, 2)),
    ("founded", |_| Event::Founded),
    ("doubt", |_| Event::Doubt),
    ("settle", |state| Event::Settle(state.turn())),
    ("settled", |state| Event::Settled(state.turn())),
    ("hold", |_| Event::Hold {
        awaits_handoff: true,
    }),
    ("hand-over", |_| FORCED),
    ("done", |state| stepped(state, Outcome::Done)),
    ("failed", |state| stepped(state, Outcome::Failed)),
    ("disk", |state| stepped(state, Outcome::DiskFailed)),
    ("pass-on", |_| PASS_ON),
    ("moved", |_| transferred(true)),
    ("stayed", |_| transferred(false)),
];

/// Returns the state after these events, none of which may be refused.
fn after(names: &str) -> RoleState {
    let mut state = RoleState::replica(4);
    for name in names.split_whitespace() {
        let (_, make) = EVENTS.iter().find(|(known, _)| *known == name).unwrap();
        let event = make(&state);
        assert!(state.handle(event).is_ok(), "{name} in {state:?}");
    }
    state
}

fn primary_after(names: &str) -> RoleState {
    after(&format!("accept open granted {names}"))
}

fn first_word(value: impl std::fmt::Debug) -> String {
    let text = format!("{value:?}");
    text.chars().take_while(char::is_ascii_alphabetic).collect()
}

/// Describes the result of an event: the new state if there is one, and the action.
fn show(mut state: RoleState, event: Event) -> String {
    let name = |state: &RoleState| match state.ticket() {
        Some(ticket) => first_word(ticket.step),
        None => first_word(state.role()),
    };
    let before = name(&state);
    let action = match state.handle(event) {
        Err(refusal) => return first_word(refusal),
        Ok(Some(Action::Transfer { is_drained, .. })) if is_drained => "+Drained".to_owned(),
        Ok(Some(Action::Step(_)) | None) => String::new(),
        Ok(Some(action)) => format!("+{}", first_word(action)),
    };
    match name(&state) {
        next if next == before => format!("same{action}"),
        next => format!("{next}{action}"),
    }
}

/// Each row has a state, and then each event that it does not refuse as stale. The rows that follow
/// it in the list are added to it, and a row's own entry wins.
#[test]
fn each_state_takes_each_event_as_the_table_says() {
    const ANY: &str = "doubt=same settled=same hold=same own-fence=same pass-on=same+Transfer \
        moved=same stayed=same";
    const NO_ROLE: &str = "look=same lapse=same newer=same fence=same hand-over=NotPrimary";
    const OWES: &str = "look=same+Revoke lapse=same+Revoke newer=same+Revoke fence=same+Revoke \
        own-fence=same+Revoke moved=same+Revoke stayed=same+Revoke hand-over=NotPrimary";
    const LEADS: &str = "look=same lapse=Demoting+Revoke newer=Demoting+Revoke \
        fence=Demoting+Revoke hand-over=Busy";
    const OPEN: &str = "pass-on=Transferring+Transfer moved=Demoting+Revoke stayed=Reopening";
    const HANDING: &str = "hold=Busy";
    let handing = [HANDING, OPEN, LEADS];
    let table: [(RoleState, &str, &[&str]); 15] = [
        (
            after(""),
            "accept=Accepting revoked=same writers=same",
            &[NO_ROLE],
        ),
        (
            after("accept"),
            "open=Opening+Grant found=Opening+Grant open-lapsed=Demoting+Revoke \
             open-fenced=Demoting+Revoke abandon=Demoting+Revoke",
            &[NO_ROLE],
        ),
        (
            after("accept pass-on"),
            "open=Demoting+Revoke found=Demoting+Revoke open-lapsed=Demoting+Revoke \
             open-fenced=Demoting+Revoke abandon=Demoting+Revoke pass-on=Busy",
            &[NO_ROLE],
        ),
        (
            after("accept open"),
            "granted=Primary abandon=Demoting+Revoke",
            &[LEADS],
        ),
        (primary_after(""), "hand-over=Preparing", &[OPEN, LEADS]),
        (
            after("accept found granted"),
            "founded=same hand-over=Preparing",
            &[OPEN, LEADS],
        ),
        (
            primary_after("doubt"),
            "look=same+Settle settle=same hand-over=Preparing",
            &[OPEN, LEADS],
        ),
        (
            primary_after("hand-over"),
            "done=Closing failed=Primary disk=Primary",
            &handing,
        ),
        (
            primary_after("hand-over done"),
            "done=Draining failed=Reopening disk=Salvaging",
            &handing,
        ),
        (
            primary_after("hand-over done done"),
            "done=Transferring+Drained failed=Reopening disk=Salvaging",
            &handing,
        ),
        (
            primary_after("hand-over done disk"),
            "done=Transferring+Transfer failed=Transferring+Transfer disk=Transferring+Transfer",
            &handing,
        ),
        (
            primary_after("hand-over done done done"),
            "pass-on=Busy",
            &handing,
        ),
        (
            primary_after("hand-over done failed"),
            "done=Primary failed=Demoting+Revoke disk=Demoting+Revoke stayed=same",
            &handing,
        ),
        (
            primary_after("lapse"),
            "accept=Busy revoked=Replica writers=Replica",
            &[OWES],
        ),
        (
            primary_after("lapse writers"),
            "accept=Accepting revoked=same+Reconnect writers=same",
            &[OWES],
        ),
    ];
    for (state, own, shared) in table {
        let rows = [&[own], shared, &[ANY]].concat();
        let entries = rows.iter().flat_map(|row| row.split_whitespace());
        let entries = Vec::from_iter(entries.map(|entry| entry.split_once('=').unwrap()));
        for (name, make) in EVENTS {
            let entry = entries.iter().find(|(known, _)| *known == name);
            let expected = entry.map_or("Stale", |(_, expected)| expected);
            assert_eq!(show(state, make(&state)), expected, "{name} in {state:?}");
        }
    }
}

#[test]
fn each_state_allows_what_the_table_says() {
    // Is the primary, is announced, has the lease, takes writes, lends, may borrow.
    let moving = |mut state: RoleState| {
        state.handle(Event::HandOver(Request::UnlessBusy)).unwrap();
        state
    };
    for (state, expected) in [
        (after(""), "--L--B"),
        (after("pass-on"), "-----B"),
        (after("accept"), "--L---"),
        (after("accept open"), "P-LWN-"),
        (after("accept open pass-on granted"), "PA----"),
        (after("accept found granted founded"), "P-LWN-"),
        (after("accept found granted founded settled"), "PALWN-"),
        (primary_after(""), "PALWN-"),
        (primary_after("hand-over"), "PALWN-"),
        (moving(primary_after("")), "PALW--"),
        (primary_after("hand-over done"), "PAL---"),
        (primary_after("hand-over done done"), "PAL---"),
        (primary_after("hand-over done done done"), "PA----"),
        (primary_after("hand-over done done done stayed"), "PALWN-"),
        (primary_after("hand-over done done done moved"), "------"),
        (primary_after("lapse"), "--L---"),
        (primary_after("lapse writers"), "--L--B"),
    ] {
        let writing_epoch = state.writing_epoch(Some(EPOCH), EPOCH);
        let answers = [
            state.primary_epoch().is_some(),
            state.announced_epoch().is_some(),
            state.leased_epoch(Some(EPOCH), EPOCH).is_some(),
            state.permits(Purpose::Write, writing_epoch),
            state.lends(),
            state.permits(Purpose::Borrow, writing_epoch),
        ];
        let letters = answers.iter().zip("PALWNB".chars());
        let shown = String::from_iter(letters.map(|(is, letter)| if *is { letter } else { '-' }));
        assert_eq!(shown, expected, "{state:?}");
    }
}

#[test]
fn a_failed_transfer_of_an_ill_node_leaves_no_drain_running_beside_new_writes() {
    let mut state = primary_after("hand-over done done");
    let drained = stepped(&state, Outcome::Done);
    state.handle(PASS_ON).unwrap();
    state.handle(transferred(false)).unwrap();
    assert!(state.takes_writes());
    // The drain has not seen the commits from now on, so its end must not move the lead.
    assert_eq!(state.handle(drained), Err(Refusal::Stale));
    state.handle(stepped(&state, Outcome::Done)).unwrap();
    for event in [|_: &RoleState| FORCED, EVENTS[20].1, EVENTS[20].1] {
        state.handle(event(&state)).unwrap();
    }
    assert_eq!(state.ticket().map(|now| now.step), Some(Step::Draining));
    assert_eq!(state.handle(drained), Err(Refusal::Stale));
}

#[test]
fn a_leader_has_no_lease_during_its_one_transfer_and_has_it_again_if_that_fails() {
    let is_right = || {
        let mut state = primary_after("hand-over done done done");
        let transfer_count = 1 + usize::from(state.handle(PASS_ON).is_ok());
        (0..transfer_count).all(|_| {
            let had_lease = state.leased_epoch(Some(EPOCH), EPOCH).is_some();
            state.handle(transferred(false)).unwrap();
            !had_lease
        }) && state.writing_epoch(Some(EPOCH), EPOCH) == Some(EPOCH)
    };
    assert!(is_right());
    for mutant in [Mutant::SecondTransfer, Mutant::GivenUpForNothing] {
        litefs_mutation::set(&[mutant]);
        assert!(!is_right(), "{mutant:?} is not noticed");
    }
}

#[test]
fn a_look_from_before_a_turn_does_not_end_it() {
    let mut state = primary_after("lapse revoked accept");
    let (late_look, late_round) = (look(&state, None, EPOCH), revoked(&state, 0));
    (state.handle(open(Some(EPOCH), EPOCH, Standing::Known))).unwrap();
    assert_eq!(state.handle(late_look), Err(Refusal::Stale));
    assert_eq!(state.handle(late_round), Err(Refusal::Stale));
}

#[test]
fn a_fence_waits_for_a_former_primary_until_it_has_closed_its_databases() {
    let epochs = ["", "lapse", "lapse revoked"].map(|it| primary_after(it).unclosed_epoch());
    assert_eq!(epochs, [Some(EPOCH), Some(EPOCH), None]);
    assert_eq!(after("accept abandon").unclosed_epoch(), None);
}

#[test]
fn only_a_forced_handoff_ignores_a_hold() {
    let mut state = primary_after("hold");
    for request in [Request::UnlessHeld, Request::UnlessBusy] {
        assert_eq!(state.handle(Event::HandOver(request)), Err(Refusal::Held));
    }
    assert!(state.clone().handle(FORCED).is_ok());
    state.handle(Event::Release).unwrap();
    assert!(state.handle(Event::HandOver(Request::UnlessHeld)).is_ok());
}

#[test]
fn a_doubt_during_a_round_or_after_a_turn_gets_another_round() {
    assert!(!primary_after("doubt settle settled").is_in_doubt());
    for names in [
        "doubt settle doubt settled",
        "lapse writers doubt accept open granted",
    ] {
        let mut state = primary_after(names);
        let action = state.handle(look(&state, Some(EPOCH), EPOCH));
        assert_eq!(action, Ok(Some(Action::Settle(state.turn()))), "{names}");
    }
}

/// Returns the event with which the performer of an action may answer.
fn result_of(action: Action, luck: u8) -> Option<Event> {
    let outcomes = [Outcome::Done, Outcome::Failed, Outcome::DiskFailed];
    Some(match action {
        Action::Grant(turn) => Event::Granted(turn),
        Action::Revoke(turn, _) => Event::Revoked {
            turn,
            old_writer_count: u32::from(luck),
        },
        Action::Step(ticket) => Event::Stepped(ticket, outcomes[usize::from(luck)]),
        Action::Transfer { .. } => transferred(false),
        Action::Reconnect | Action::Settle(_) => return None,
    })
}

proptest! {
    /// Each transfer fails, so Raft's lead stays on this node.
    #[test]
    fn results_in_any_order_leave_a_leader_that_can_take_writes(
        choices in prop::collection::vec((0..12_usize, 0..3_u8), 0..80),
    ) {
        const ASKED: [&str; 6] = ["accept", "open", "lapse", "hand-over", "pass-on", "doubt"];
        let (mut state, mut running) = (after(""), Vec::<Action>::new());
        let rest = std::iter::repeat_n((ASKED.len(), 0), 400);
        for (choice, luck) in choices.into_iter().chain(rest) {
            let event = match ASKED.get(choice) {
                Some(name) => EVENTS.iter().find(|known| known.0 == *name).map(|it| it.1(&state)),
                None if running.is_empty() => None,
                None => result_of(running.remove((choice - ASKED.len()) % running.len()), luck),
            };
            running.extend(event.and_then(|event| state.handle(event).ok().flatten()));
            let is_transfer = |action: &&Action| matches!(action, Action::Transfer { .. });
            let transfer_count = running.iter().filter(is_transfer).count();
            let has_lease = state.leased_epoch(Some(EPOCH), EPOCH).is_some();
            prop_assert_eq!(transfer_count, usize::from(!has_lease), "{:?}", state);
            prop_assert!(has_lease || !state.takes_writes(), "{:?}", state);
        }
        let is_at_rest = matches!(
            state.role(),
            Role::Replica { .. } | Role::Accepting | Role::Primary(_)
        );
        prop_assert!(running.is_empty() && is_at_rest, "{:?}", state);
    }
}
