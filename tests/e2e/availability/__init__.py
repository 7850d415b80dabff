"""A sick node blocks its callers and the other nodes only for a bounded time."""
