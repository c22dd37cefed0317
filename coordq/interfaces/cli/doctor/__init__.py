"""The checks of `coordq doctor`."""
