"""How an `Admin` carries out its methods: which node it asks, and over which protocol."""
