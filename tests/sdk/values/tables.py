"""SQLModel tables for the tests of values. They have a registry of their own, so that no other test sees them."""

from datetime import datetime
from decimal import Decimal
from uuid import UUID

from sqlalchemy import JSON, Column
from sqlalchemy.orm import registry
from sqlmodel import Field, Relationship, SQLModel


class Table(SQLModel, registry=registry()):
    pass


class Customer(Table, table=True):
    id: int = Field(default=None, primary_key=True)
    name: str = Field(max_length=20)
    orders: list["Order"] = Relationship(back_populates="customer")


class Order(Table, table=True):
    id: int | None = Field(default=None, primary_key=True)
    reference: UUID
    placed: datetime
    discounts: dict[int, float] = Field(default_factory=dict, sa_column=Column(JSON))
    customer_id: int | None = Field(default=None, foreign_key="customer.id")
    customer: Customer | None = Relationship(back_populates="orders")
    lines: list["Line"] = Relationship(back_populates="order")


class Line(Table, table=True):
    id: int | None = Field(default=None, primary_key=True)
    price: Decimal
    order_id: int | None = Field(default=None, foreign_key="order.id")
    order: Order | None = Relationship(back_populates="lines")
