"""The providers, which create a lab's nodes. `registry` lists them."""
