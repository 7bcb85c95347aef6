//! Cluster invariants under network faults, in simulated time.

#[cfg(test)]
mod hosts;
#[cfg(test)]
mod membership;
#[cfg(test)]
mod nodes;
#[cfg(test)]
mod purges;
#[cfg(test)]
mod shields;
#[cfg(test)]
mod steering;
#[cfg(test)]
mod tables;
#[cfg(test)]
mod timers;
#[cfg(test)]
mod timing;
