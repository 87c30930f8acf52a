//! The hub's feature level and rules.

use std::sync::Arc;

use super::cluster::*;
use super::harness::*;
use crate::hub::{
    Action, CommandError, CommandOutcome, Hub, NewSession, OpenError, RulesStatus, WantedRules,
};
use crate::log::{Body, BootId, Offset, Producer, ProducerEpoch, RECORD_VERSION, Rules};

/// Appends the start record of a gateway that reads only version 2, and returns its boot.
fn start_old_gateway(cluster: &mut Cluster) -> BootId {
    let boot = BootId(99);
    let log_end = Offset(cluster.log.len() as u64);
    let mut record = Hub::node_started_record(boot, node_name(9), log_end, START, false);
    if let Body::NodeStarted(started) = &mut record.body {
        started.record_version = 2;
    }
    cluster.log.push(Arc::new(record));
    boot
}

fn wanted(rules: Rules) -> WantedRules {
    WantedRules {
        level: RECORD_VERSION,
        rules,
        is_agreed: true,
        may_delete: false,
    }
}

fn status(rules: Rules) -> RulesStatus {
    RulesStatus {
        level: 3,
        rules,
        configured_offset: Some(Offset(5)),
        readable_max: Some(3),
        is_leader: true,
    }
}

#[test]
fn below_level_3_every_new_request_is_refused_and_nothing_new_is_stored() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    assert_eq!(
        world.round_trip(&alice, transaction(1, &[("g", "a")], None)),
        ["ack 1 BadRequest"]
    );
    assert_eq!(
        world.round_trip(&alice, invoke("i", "a")),
        ["response i BadRequest"]
    );
    assert_eq!(
        world.round_trip(&alice, publish(2, "g", "a")),
        ["1 a", "ack 2"]
    );
    assert_eq!(
        world.round_trip(&alice, publish(2, "g", "a")),
        ["ack 2 Duplicate"]
    );
    let producer = Some(ProducerEpoch::FENCED);
    for action in [
        Action::Transact {
            items: Vec::new(),
            settlements: Vec::new(),
        },
        Action::ChangeProducer(Producer::default()),
        Action::Configure {
            rules: guard_rules(10),
            previous: None,
        },
    ] {
        assert_eq!(world.execute(action), Err(CommandError::BelowLevel));
    }
    assert_eq!(
        world.execute_with(send_action(to_group("g"), "a"), None, producer),
        Err(CommandError::BelowLevel)
    );
    let opened = world.try_open(NewSession {
        producer,
        ..new_session("bob")
    });
    assert_eq!(opened.err(), Some(OpenError::Unavailable));
    let bob = world.open_in("bob", &["g"]);
    world.send_from_app(to_group("g"), "b");
    world.close_normally(&bob);
    world.wait_ms(2_000);
    world.commit_all();
    world.write_checkpoint();
    assert!(world.calls.is_empty());
    assert!(world.log.iter().all(|record| record.encode()[0] <= 2));
    assert!(world.checkpoint.values().all(|(_, bytes)| bytes[0] <= 2));
}

#[test]
fn the_level_never_falls_and_survives_a_restart_with_the_rules() {
    let mut world = World::with_rules(id_rules(60, 1_000));
    let before = world.hub.rules_status();
    for level in [1, 2, 3] {
        assert_eq!(
            world.execute(Action::RaiseLevel(level)),
            Err(CommandError::Outdated)
        );
    }
    world.restart_from_checkpoint();
    assert_eq!(world.hub.rules_status(), before);
    assert_eq!((before.level, before.rules), (3, id_rules(60, 1_000)));
}

#[test]
fn a_live_gateway_of_an_older_version_holds_the_level_until_it_is_gone() {
    let mut cluster = Cluster::new(2);
    let raise = cluster[A].command(Action::RaiseLevel(3));
    let old_boot = start_old_gateway(&mut cluster);
    cluster.commit_all();
    assert_eq!(
        cluster[A].command_results[&raise],
        Err(CommandError::Outdated),
        "the start won the race"
    );
    assert!(
        cluster[A]
            .hub
            .rules_status()
            .next_action(&wanted(guard_rules(10)))
            .is_none()
    );
    cluster[A].handle(crate::hub::Input::DeclareGone(old_boot));
    cluster.commit_all();
    assert!(
        cluster[B]
            .hub
            .rules_status()
            .next_action(&wanted(guard_rules(10)))
            .is_none(),
        "not the leader"
    );
    while let Some(action) = cluster[A]
        .hub
        .rules_status()
        .next_action(&wanted(guard_rules(10)))
    {
        assert_eq!(cluster.execute(A, action), Ok(CommandOutcome::Executed));
    }
    let status = cluster[B].hub.rules_status();
    assert_eq!(
        (status.level, status.rules),
        (RECORD_VERSION, guard_rules(10))
    );
}

#[test]
fn an_old_gateway_that_starts_after_the_level_does_not_join() {
    let mut cluster = Cluster::new(3);
    cluster.execute(A, Action::RaiseLevel(3)).unwrap();
    start_old_gateway(&mut cluster);
    cluster.commit_all();
    assert_eq!(cluster[A].hub.nodes().len(), 3);
    assert_eq!(
        (
            cluster[A].hub.rules_status().readable_max,
            cluster[A].too_old_for
        ),
        (Some(RECORD_VERSION), None)
    );

    // The refused boot exits. It does not try again, as it would after a stale start record.
    cluster[C].start_as(99);
    cluster.catch_up(C);
    assert_eq!(
        (cluster[C].too_old_for, cluster[C].stale_start_records),
        (Some(3), 0)
    );
    assert!(!cluster[C].hub.is_live());
}

#[test]
fn a_gateway_stops_when_it_folds_a_level_above_its_version() {
    let mut world = World::new();
    world
        .execute(Action::RaiseLevel(RECORD_VERSION + 1))
        .unwrap();
    assert_eq!(
        (world.too_old_for, world.hub.is_live()),
        (Some(RECORD_VERSION + 1), false)
    );
    world.restart();
    assert!(!world.hub.is_live());
}

#[test]
fn of_two_changes_to_the_same_rules_only_the_first_takes_effect() {
    let mut cluster = Cluster::new(2).with_rules(Rules::default());
    let status = cluster[A].hub.rules_status();
    let first = cluster[A].command(status.configure(guard_rules(10)));
    let second = cluster[B].command(status.configure(guard_rules(20)));
    cluster.commit_all();
    assert_eq!(
        cluster[A].command_results[&first],
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(
        cluster[B].command_results[&second],
        Err(CommandError::Outdated)
    );
    assert_eq!(cluster[B].hub.rules_status().rules, guard_rules(10));
}

#[test]
fn the_leader_raises_the_level_as_far_as_wanted_and_then_sets_the_first_rules_without_agreement() {
    let new_hub = RulesStatus {
        level: 2,
        configured_offset: None,
        ..status(Rules::default())
    };
    let disputed = WantedRules {
        is_agreed: false,
        ..wanted(Rules::default())
    };
    assert!(
        new_hub
            .next_action(&WantedRules {
                level: 2,
                ..wanted(guard_rules(10))
            })
            .is_none()
    );
    assert!(matches!(
        new_hub.next_action(&disputed),
        Some(Action::RaiseLevel(3))
    ));
    let raised = RulesStatus {
        level: 3,
        ..new_hub
    };
    assert!(matches!(
        raised.next_action(&disputed),
        Some(Action::Configure { previous: None, .. })
    ));
    let alone = RulesStatus {
        level: RECORD_VERSION,
        readable_max: None,
        ..raised
    };
    assert!(
        alone.next_action(&wanted(Rules::default())).is_none(),
        "nobody waits for the default rules"
    );
}

#[test]
fn a_later_change_of_rules_needs_the_agreement_of_all_gateways() {
    let status = status(guard_rules(10));
    let wanted = wanted(guard_rules(0));
    assert!(matches!(
        status.next_action(&wanted),
        Some(Action::Configure {
            previous: Some(Offset(5)),
            ..
        })
    ));
    assert!(
        status
            .next_action(&WantedRules {
                is_agreed: false,
                ..wanted.clone()
            })
            .is_none()
    );
    assert!(
        status
            .next_action(&WantedRules {
                rules: guard_rules(10),
                ..wanted
            })
            .is_none()
    );
}

#[test]
fn a_configuration_alone_never_makes_the_hub_forget_message_ids() {
    let status = status(id_rules(300, 2_000));
    let mut other_key = id_rules(300, 2_000);
    other_key.message_ids.as_mut().unwrap().metadata_key = "key".to_owned();
    for rules in [
        Rules::default(),
        guard_rules(10),
        other_key,
        id_rules(299, 3_000),
        id_rules(301, 1_999),
    ] {
        assert!(
            status.next_action(&wanted(rules.clone())).is_none(),
            "{rules:?}"
        );
        assert!(
            status
                .next_action(&WantedRules {
                    may_delete: true,
                    ..wanted(rules)
                })
                .is_some()
        );
    }
    for rules in [id_rules(301, 2_000), id_rules(300, 2_001)] {
        assert!(status.next_action(&wanted(rules)).is_some());
    }
}
