"""The folders of `ctx.workspace`, and the form in which the journal stores their changes."""
