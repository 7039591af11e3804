//! Members that join, leave and fail, in small and large clusters.

mod cluster;
mod crowds;
mod growth;
mod metadata;
mod rollouts;
mod scale;
