//! The hub's rules.

use super::cluster::*;
use super::harness::*;
use crate::hub::{Action, CommandError, CommandOutcome, RulesStatus, WantedRules};
use crate::log::{Body, Configured, Offset, Rules};

fn wanted(rules: Rules) -> WantedRules {
    WantedRules {
        rules,
        is_agreed: true,
        may_delete: false,
    }
}

fn status(rules: Rules) -> RulesStatus {
    RulesStatus {
        rules,
        configured_offset: Some(Offset(5)),
        is_shared: true,
        is_leader: true,
    }
}

#[test]
fn the_rules_survive_a_restart() {
    let mut world = World::with_rules(id_rules(60, 1_000));
    let before = world.hub.rules_status();
    world.restart_from_checkpoint();
    assert_eq!(world.hub.rules_status(), before);
    assert_eq!(before.rules, id_rules(60, 1_000));
}

#[test]
fn only_the_leader_sets_the_rules() {
    let mut cluster = Cluster::new(2);
    let wanted = wanted(guard_rules(10));
    let follower = cluster[B].hub.rules_status();
    assert!(follower.awaits_first_rules());
    assert!(follower.next_action(&wanted).is_none());

    let action = cluster[A].hub.rules_status().next_action(&wanted);
    assert_eq!(
        cluster.execute(A, action.unwrap()),
        Ok(CommandOutcome::Executed)
    );
    assert!(cluster[A].hub.rules_status().next_action(&wanted).is_none());
    let follower = cluster[B].hub.rules_status();
    assert!(!follower.awaits_first_rules());
    assert_eq!(follower.rules, guard_rules(10));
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
fn the_leader_sets_the_first_rules_without_agreement() {
    let new_hub = RulesStatus {
        configured_offset: None,
        ..status(Rules::default())
    };
    let disputed = WantedRules {
        is_agreed: false,
        ..wanted(Rules::default())
    };
    assert!(matches!(
        new_hub.next_action(&disputed),
        Some(Action::Append(Body::Configured(Configured {
            previous: None,
            ..
        })))
    ));
    let alone = RulesStatus {
        is_shared: false,
        ..new_hub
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
        Some(Action::Append(Body::Configured(Configured {
            previous: Some(Offset(5)),
            ..
        })))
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
    let without_ids = Rules {
        message_ids: None,
        ..Rules::default()
    };
    for rules in [without_ids, id_rules(299, 3_000), id_rules(301, 1_999)] {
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
    for rules in [id_rules(301, 2_000), id_rules(300, 2_001), Rules::default()] {
        assert!(status.next_action(&wanted(rules)).is_some());
    }
}
