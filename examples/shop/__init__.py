"""A shop that takes orders, counts sales, sends receipts and tells the warehouse: docs/guides/web-services.md."""
