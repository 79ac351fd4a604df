//! Health, checks and traces of a Macula node, evaluated from collected facts.
