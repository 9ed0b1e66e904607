//! Tests the checker with generated histories. It must accept every history of a correct service,
//! and detect every mutation that makes such a history invalid.

mod mutations;
mod service;

pub(super) use self::service::valid_history;

use super::*;
use crate::random::Rng;
use mutations::Mutation;

const SEEDS: u64 = 150;

/// Returns whether a fast rule reports a violation, and whether the search does.
fn verdicts(records: &Records) -> (bool, bool) {
    let verdict = check(records);
    let broken = |search: bool| {
        let mut rules = verdict.rules.iter();
        rules.any(|(rule, found)| {
            matches!(found, RuleResult::Violation(_)) && rule.starts_with(SEARCH) == search
        })
    };
    assert!(verdict.unknown().is_none(), "{verdict:?}");
    (broken(false), broken(true))
}

#[test]
fn checker_accepts_all_histories_of_correct_service() {
    let mut kinds = BTreeMap::new();
    for seed in 0..SEEDS {
        let records = valid_history(seed, 2, 150);
        let verdict = check(&records);
        assert_eq!(verdict.as_result(), Ok(()), "seed {seed}");
        for operation in &records.operations {
            let outcome = match operation.outcome {
                Outcome::Ok(_) => "ok",
                Outcome::Failed(_) => "failed",
                Outcome::Unknown(_) => "unknown",
            };
            *kinds.entry((operation.kind(), outcome)).or_insert(0_usize) += 1;
        }
    }
    // Make sure that the generator covers each kind of operation with each outcome.
    for kind in ["acquire", "acquire-many", "renew", "release", "set-value"] {
        for outcome in ["ok", "failed", "unknown"] {
            assert!(kinds.get(&(kind, outcome)).is_some_and(|n| *n > 20), "{kind}: {kinds:?}");
        }
    }
}

#[test]
#[ignore = "slow: checks many generated histories"]
fn checker_detects_every_mutation() {
    for mutation in Mutation::ALL {
        let mut made = 0;
        for seed in 0..SEEDS {
            let mut rng = Rng::new(seed + 1_000);
            let Some(changed) = mutation.of(&valid_history(seed, 2, 150), &mut rng) else {
                continue;
            };
            let (fast, search) = verdicts(&changed);
            assert!(fast || search, "{mutation:?} of seed {seed} was not found");
            assert!(
                !mutation.breaks_linearizability() || (fast && search),
                "{mutation:?}, seed {seed}: {fast} {search}"
            );
            made += 1;
        }
        assert!(made > 15, "{mutation:?} was made {made} times only");
    }
}

#[test]
fn fast_rules_and_search_agree_on_perturbed_histories() {
    let (mut rejected, mut kept) = (0, 0);
    for seed in 0..SEEDS * 4 {
        let mut rng = Rng::new(seed + 5_000);
        let mut records = valid_history(seed, 1, 60);
        // Compare only the rules about grants. The search does not implement all rules for reads
        // and values, and ignores local deadlines.
        mutations::keep_grants_only(&mut records);
        mutations::disturb(&mut records, &mut rng);
        let verdict = check(&records);
        let broken = |rules: &[&str]| {
            verdict.rules.iter().any(|(rule, found)| {
                matches!(found, RuleResult::Violation(_))
                    && rules.iter().any(|known| rule.starts_with(known))
            })
        };
        let fast = broken(&[ORDER, IN_TIME, ONCE, REAL_TIME]);
        let search = broken(&[SEARCH]);
        assert_eq!(fast, search, "seed {seed}: {verdict:#?}\n{:#?}", records.operations);
        rejected += usize::from(fast);
        kept += usize::from(!fast);
    }
    assert!(rejected > 50 && kept > 50, "{rejected} refused, {kept} kept");
}
