"""The HTTP listener, which uses twisted.web's HTTP protocol with custom routing."""
