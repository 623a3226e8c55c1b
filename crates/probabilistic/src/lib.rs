//! Bloom and Cuckoo filters, Count-Min sketches, Top-K and t-digest for Kvorum.
