//! Seeded damage to the files of both programs. After each, the edges serve every site with a valid certificate, nothing
//! purged or deleted returns, and the node repairs itself or tells the owner how.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `DAMAGE_SEED` | 0 | seed of the first cluster; each further cluster has the next seed |
//! | `DAMAGE_CLUSTERS` | 1 | number of clusters, each of which is damaged ten times |
//! | `DAMAGE_HISTORIES` | 4 | number of clusters that lose their control plane |

mod files;
mod history;
mod old_machine;
mod operator;
mod owner;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, stream};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use self::{
    files::Damage,
    owner::{Owner, Repair, Victim},
};
use super::rollback::copy;
use crate::number_from_env;

const DAMAGES_PER_CLUSTER: u64 = 10;
const CONCURRENT_CLUSTERS: usize = 5;

#[tokio::test(flavor = "multi_thread")]
async fn no_damaged_file_costs_a_site_a_certificate_or_a_purge() {
    let first = number_from_env("DAMAGE_SEED").unwrap_or(0);
    let seeds = first..first + number_from_env("DAMAGE_CLUSTERS").unwrap_or(1);
    let mut runs = stream::iter(seeds)
        .map(|seed| async move { (seed, Box::pin(run(seed)).await) })
        .buffer_unordered(CONCURRENT_CLUSTERS);
    let mut repairs = BTreeMap::<Repair, usize>::new();
    let mut failed = Vec::new();
    while let Some((seed, result)) = runs.next().await {
        match result {
            Ok(all) => all
                .into_iter()
                .for_each(|one| *repairs.entry(one).or_default() += 1),
            Err(error) => {
                println!("DAMAGE_SEED={seed}: {error:#}");
                failed.push(seed);
            }
        }
    }
    println!("{repairs:?}");
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_who_follows_doctor_loses_nothing() {
    let first = number_from_env("DAMAGE_SEED").unwrap_or(0);
    let seeds = first..first + number_from_env("DAMAGE_HISTORIES").unwrap_or(4);
    // This history restores a backup under another secret, and starts with an old file.
    let seeds = seeds.chain([124]);
    let mut runs = stream::iter(seeds)
        .map(|seed| async move { (seed, Box::pin(history::run(seed)).await) })
        .buffer_unordered(CONCURRENT_CLUSTERS);
    let mut failed = Vec::new();
    while let Some((seed, result)) = runs.next().await {
        match result {
            Ok(steps) => println!("{seed}: {steps}"),
            Err(error) => {
                println!("DAMAGE_SEED={seed}: {error:#}");
                failed.push(seed);
            }
        }
    }
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}

async fn run(seed: u64) -> Result<Vec<Repair>> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut owner = Owner::new().await?;
    let mut repairs = Vec::new();
    for _ in 0..DAMAGES_PER_CLUSTER {
        owner.make_changes().await?;
        let victim = [Victim::ControlPlane, Victim::Edge][rng.random_range(0..2)];
        owner.stop(victim, rng.random()).await?;
        let directories = owner.directories(victim);
        copy(&directories.data, &directories.intact).await;
        let damage = Damage::choose(&directories, &mut rng)?;
        damage.apply(&directories, &mut rng).await?;
        let repair = owner.start_and_repair(victim, &damage).await;
        let repair = repair.with_context(|| format!("{victim:?}, {damage}"))?;
        println!("{seed}: {victim:?}, {damage}: {repair:?}");
        repairs.push(repair);
        copy(&directories.intact, &directories.older).await;
    }
    owner.make_changes().await?;
    Ok(repairs)
}
