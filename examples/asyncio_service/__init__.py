"""The accounts of examples/service under asyncio: FastAPI, uvicorn, and SQLAlchemy with PostgreSQL.

Set TRIO_EXTREME_URL and DATABASE_URL as in docs/guides/web-services.md, and then:

    pip install -e '.[grpc,postgres,pydantic]' fastapi uvicorn 'sqlalchemy[asyncio]'
    psql "$DATABASE_URL" -f examples/asyncio_service/schema.sql
    uvicorn examples.asyncio_service.web:app --workers 2
"""
