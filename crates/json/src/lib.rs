//! JSON documents and JSONPath for Kvorum.
