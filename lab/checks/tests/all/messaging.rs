//! Messages and requests on slow links, under overload, and when they are lost.

mod bandwidth;
mod full_socket;
mod last_casts;
mod losses;
mod overload;
