"""Election, registry and log above a consensus store, for both clients and the supervisor."""
