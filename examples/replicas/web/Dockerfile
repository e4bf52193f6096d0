FROM python:3-slim
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir --target /packages -r requirements.txt
ENV PYTHONPATH=/packages
COPY app.py .
CMD ["/packages/bin/waitress-serve", "--listen=*:8080", "--threads=8", "app:app"]
